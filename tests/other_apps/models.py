from django.conf import settings
from django.db import models
from simple_history.models import HistoricalRecords


class Order(models.Model):
    state = models.CharField(max_length=20, default="new")
    job = models.ForeignKey("leasequeue.Job", models.SET_NULL, null=True)
    history = HistoricalRecords()


if settings.HAS_PGHISTORY:
    import pghistory
    import pgtrigger

    pghistory.track(pghistory.UpdateEvent())(Order)
    pgtrigger.register(pgtrigger.Protect(name="kept", operation=pgtrigger.Delete))(
        Order
    )
