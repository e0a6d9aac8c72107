"""Tests that the Python examples in docs/databases.md and docs/scaling.md behave as documented."""

from contextlib import closing

import pytest
from django.contrib.auth.models import User
from django.db import router, transaction
from django.db.utils import ConnectionHandler

from django_leasequeue.models import Job
from tests import tasks
from tests.support import documents
from tests.support.processes import ROOT

DOC_TEXT = (ROOT / "docs/databases.md").read_text()
SQLITE, POOL, PREPARED = documents.blocks("python", DOC_TEXT)
[ROUTER] = [
    block
    for block in documents.blocks("python", (ROOT / "docs/scaling.md").read_text())
    if "class JobsRouter" in block
]
ON_COMMIT = documents.blocks("python", (ROOT / "docs/transactions.md").read_text())[1]

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture
def jobs_router(settings):
    """Install the documented router, with the alias "other" in place of "jobs"."""
    namespace = {}
    exec(ROUTER.replace('"jobs"', '"other"'), namespace)
    settings.DATABASE_ROUTERS = [namespace["JobsRouter"]()]


def test_sqlite_options(tmp_path):
    entry = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db"}
    exec(SQLITE, {"DATABASES": {"default": entry}})
    connection = ConnectionHandler({"default": entry})["default"]
    with closing(connection), connection.cursor() as cursor:
        assert cursor.execute("PRAGMA journal_mode").fetchone() == ("wal",)
        assert connection.transaction_mode == "IMMEDIATE"


def test_pool_size_covers_thread_count():
    namespace = {"DATABASES": {"default": {}}}
    exec(POOL, namespace)
    pool = namespace["DATABASES"]["default"]["OPTIONS"]["pool"]
    assert pool["max_size"] >= namespace["LEASEQUEUE"]["THREADS"]


def test_router_creates_job_tables_in_one_database(jobs_router):
    assert router.allow_migrate_model("other", Job)
    assert not router.allow_migrate_model("default", Job)
    assert router.allow_migrate_model("default", User)


def test_dispatch_is_not_part_of_other_database_transaction(jobs_router):
    """Rolling back the other database's transaction keeps the job."""
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        User.objects.create_user("ann")
        tasks.add.dispatch(1, 2)
        assert Job.objects.using("other").count() == 1
        raise ZeroDivisionError
    assert not User.objects.exists()
    assert Job.objects.using("other").count() == 1
    assert not Job.objects.using("default").exists()


def test_dispatch_on_commit(jobs_router):
    namespace = {
        "User": User,
        "transaction": transaction,
        "send_welcome": tasks.record_effect,
    }
    exec(ON_COMMIT, namespace)
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        namespace["sign_up_then_dispatch"]("ann")
        raise ZeroDivisionError
    assert not Job.objects.exists()
    namespace["sign_up_then_dispatch"]("ben")
    [job] = Job.objects.all()
    assert job.args == [User.objects.get().pk] and job._state.db == "other"


def test_options_for_prepared_statements():
    """test_project_connections.py checks that these options enable prepared statements."""
    entry = {}
    exec(PREPARED, {"DATABASES": {"default": entry}})
    assert entry["OPTIONS"] == {"server_side_binding": True, "prepare_threshold": 5}
