"""A model that the test tasks write to, so that tests can see which tasks actually ran."""

from django.db import models


class Effect(models.Model):
    """A side effect of a task, committed in the task's own transaction."""

    name = models.CharField(max_length=100)
    pid = models.IntegerField(default=0)

    def __str__(self):
        return self.name
