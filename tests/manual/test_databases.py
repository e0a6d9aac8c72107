"""Tests that the Python examples in docs/reference/databases.md behave as documented."""

from contextlib import closing

import pytest
from django.db.utils import ConnectionHandler

from tests.support import documents
from tests.support.processes import ROOT

DOC_TEXT = (ROOT / "docs/reference/databases.md").read_text()
SQLITE, POOL, PREPARED = documents.blocks("python", DOC_TEXT)

pytestmark = pytest.mark.django_db


def test_sqlite_options(tmp_path):
    entry = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db"}
    exec(SQLITE, {"DATABASES": {"default": entry}})
    connection = ConnectionHandler({"default": entry})["default"]
    with closing(connection), connection.cursor() as cursor:
        assert cursor.execute("PRAGMA journal_mode").fetchone() == ("wal",)
        # 2 is FULL. With less, a power loss can undo committed jobs.
        assert cursor.execute("PRAGMA synchronous").fetchone() == (2,)
        assert connection.transaction_mode == "IMMEDIATE"


def test_pool_size_covers_thread_count():
    namespace = {"DATABASES": {"default": {}}}
    exec(POOL, namespace)
    pool = namespace["DATABASES"]["default"]["OPTIONS"]["pool"]
    assert pool["max_size"] >= namespace["LEASEQUEUE"]["THREADS"]


def test_options_for_prepared_statements():
    """test_project_connections.py checks that these options enable prepared statements."""
    entry = {}
    exec(PREPARED, {"DATABASES": {"default": entry}})
    assert entry["OPTIONS"] == {"server_side_binding": True, "prepare_threshold": 5}


@pytest.mark.parametrize("example", [POOL, PREPARED], ids=["pool", "prepared"])
def test_postgresql_examples_keep_existing_options(example):
    entry = {"OPTIONS": {"sslmode": "verify-full"}}
    exec(example, {"DATABASES": {"default": entry}})
    assert entry["OPTIONS"]["sslmode"] == "verify-full"
