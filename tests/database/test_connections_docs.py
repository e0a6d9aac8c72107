"""The Python of docs/databases.md does what the text beside it says."""

from contextlib import closing

import pytest
from django.contrib.auth.models import User
from django.db import router, transaction
from django.db.utils import ConnectionHandler

from django_leasequeue.models import Job
from tests import tasks
from tests.support import documents
from tests.support.processes import ROOT

TEXT = (ROOT / "docs/databases.md").read_text()
SQLITE, POOL, PREPARED, ROUTER = documents.blocks("python", TEXT)
ON_COMMIT = documents.blocks("python", (ROOT / "docs/transactions.md").read_text())[1]

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture
def routed(settings):
    """Jobs live in `other`, which the page calls `jobs`."""
    found = {}
    exec(ROUTER.replace('"jobs"', '"other"'), found)
    settings.DATABASE_ROUTERS = [found["JobsRouter"]()]


def test_sqlite_options(tmp_path):
    entry = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db"}
    exec(SQLITE, {"DATABASES": {"default": entry}})
    connection = ConnectionHandler({"default": entry})["default"]
    with closing(connection), connection.cursor() as cursor:
        assert cursor.execute("PRAGMA journal_mode").fetchone() == ("wal",)
        assert connection.transaction_mode == "IMMEDIATE"


def test_the_pool_suits_the_threads():
    found = {"DATABASES": {"default": {}}}
    exec(POOL, found)
    pool = found["DATABASES"]["default"]["OPTIONS"]["pool"]
    assert pool["max_size"] >= found["LEASEQUEUE"]["THREADS"]


def test_tables_are_made_in_one_database(routed):
    assert router.allow_migrate_model("other", Job)
    assert not router.allow_migrate_model("default", Job)
    assert router.allow_migrate_model("default", User)


def test_a_dispatch_is_in_no_transaction_of_another_database(routed):
    """Which rolls back without it."""
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        User.objects.create_user("ann")
        tasks.add.dispatch(1, 2)
        assert Job.objects.using("other").count() == 1
        raise ZeroDivisionError
    assert not User.objects.exists()
    assert Job.objects.using("other").count() == 1
    assert not Job.objects.using("default").exists()


def test_dispatch_on_commit(routed):
    found = {
        "User": User,
        "transaction": transaction,
        "send_welcome": tasks.record_effect,
    }
    exec(ON_COMMIT, found)
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        found["sign_up_then_dispatch"]("ann")
        raise ZeroDivisionError
    assert not Job.objects.exists()
    found["sign_up_then_dispatch"]("ben")
    [job] = Job.objects.all()
    assert job.args == [User.objects.get().pk] and job._state.db == "other"


def test_options_for_prepared_statements():
    """test_project_connections.py shows that these options prepare dispatches."""
    entry = {}
    exec(PREPARED, {"DATABASES": {"default": entry}})
    assert entry["OPTIONS"] == {"server_side_binding": True, "prepare_threshold": 5}
