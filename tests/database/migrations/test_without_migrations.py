"""A test database that Django creates from the models, as with `TEST = {"MIGRATE": False}`."""

import pytest
from django.apps import apps
from django.core.management import call_command
from django.db import connections
from django.test import override_settings

from django_leasequeue.checks.databases import check_database_servers
from django_leasequeue.models import Job
from django_leasequeue.worker.connections.database_outage import (
    get_unapplied_migrations,
)
from tests.support.databases.scratch_database import scratch_database

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]


def test_database_without_migrations():
    with scratch_database(migrated=False) as alias:
        assert get_unapplied_migrations(alias)[0] == "0001_initial"

        disabled = dict.fromkeys(app.label for app in apps.get_app_configs())
        with override_settings(MIGRATION_MODULES=disabled):
            call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
        assert not {"leasequeue.W111", "leasequeue.W119"} & {
            message.id for message in check_database_servers(databases=[alias])
        }
        jobs = Job.objects.using(alias)
        outcomes = [
            jobs.dispatch("tests.tasks.add", [1, 2], dedup=dedup_id).outcome
            for dedup_id in ("a", "A", "a")
        ]
        assert outcomes == ["added", "added", "skipped"]
        call_command("runjobs", "--drain", "--in-process", database=alias, verbosity=0)
        assert [job.result for job in jobs] == [3, 3]

        # Simulate the tables of an older release, which lack a column.
        with connections[alias].schema_editor() as editor:
            editor.remove_field(Job, Job._meta.get_field("nonce"))
        assert get_unapplied_migrations(alias)[0] == "0001_initial"
