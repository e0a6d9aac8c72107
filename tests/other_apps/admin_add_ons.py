"""Use the admin with django-unfold and DjangoQL, set up as their manuals say."""

import django
from django.contrib import admin
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.test import Client
from django.test.utils import setup_test_environment


def register_subclasses():
    from djangoql.admin import DjangoQLSearchMixin
    from unfold.admin import ModelAdmin

    from django_leasequeue.models import Job, Queue, Schedule, Worker

    for model in Job, Queue, Schedule, Worker:
        ours = type(admin.site.get_model_admin(model))
        admin.site.unregister(model)

        @admin.register(model)
        class ProjectAdmin(DjangoQLSearchMixin, ours, ModelAdmin):
            search_fields = ours.search_fields or DjangoQLSearchMixin.search_fields


def search(client):
    from tests.admin.pages import JOBS, listed_ids
    from tests.support.factories import JobFactory

    job = JobFactory(task="shop.needle", priority=7, failed=True)
    assert listed_ids(client, "?q-l=on&q=priority > 6") == [job.pk]
    assert listed_ids(client, "?q-l=off&q=needle") == [job.pk]
    assert "leasequeue.job" in client.get(f"{JOBS}introspect/").json()["models"]


def main():
    django.setup()
    register_subclasses()

    from tests.support import tour

    setup_test_environment()
    call_command("migrate", run_syncdb=True, verbosity=0, skip_checks=False)
    client = Client()
    client.force_login(get_user_model().objects.create_superuser("root"))
    tour.dispatch_and_run()
    tour.use_the_admin(client)
    search(client)


if __name__ == "__main__":
    main()
