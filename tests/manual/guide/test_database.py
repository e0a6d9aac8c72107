"""Tests that the settings in docs/guide/database.md have the documented effect."""

from contextlib import closing
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db.utils import ConnectionHandler
from django.utils import timezone

from django_leasequeue.conf import conf
from django_leasequeue.models import Job
from tests.support import documents
from tests.support.factories import JobFactory
from tests.support.processes import ROOT

PAGE = (ROOT / "docs/guide/database.md").read_text()
SQLITE, _, POOLER, _ = documents.blocks("python", PAGE)


def test_check(manual):
    page = manual("guide/database.md")
    page.run("")
    assert page.exit_codes == [0]


@pytest.mark.django_db
def test_sqlite_options(tmp_path):
    entry = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db"}
    exec(SQLITE, {"DATABASES": {"default": entry}})
    connection = ConnectionHandler({"default": entry})["default"]
    with closing(connection), connection.cursor() as cursor:
        assert cursor.execute("PRAGMA journal_mode").fetchone() == ("wal",)
        # 2 is FULL. With less, a power loss can undo committed jobs.
        assert cursor.execute("PRAGMA synchronous").fetchone() == (2,)
        assert connection.transaction_mode == "IMMEDIATE"


def test_pooler_settings(settings):
    entry = {}
    exec(POOLER, names := {"DATABASES": {"default": entry}})
    settings.LEASEQUEUE = names["LEASEQUEUE"]
    assert entry == {"DISABLE_SERVER_SIDE_CURSORS": True}
    assert conf.pool_mode("default") == "transaction"


def test_succeeded_jobs_stay_for_a_week_and_failed_jobs_for_30_days(manual):
    manual("guide/database.md").run("Finished jobs")

    def finished(status, days):
        at = timezone.now() - timedelta(days=days)
        return JobFactory(**{status: True}, finished_at=at)

    kept = {finished("succeeded", 6), finished("failed", 29)}
    finished("succeeded", 8)
    finished("failed", 31)
    call_command("prunejobs")
    assert set(Job.objects.all()) == kept
