"""Tests that the Python examples in docs/reference/databases.md behave as documented."""

import pytest

from tests.support import documents
from tests.support.processes import ROOT

DOC_TEXT = (ROOT / "docs/reference/databases.md").read_text()
POOL, PREPARED = documents.blocks("python", DOC_TEXT)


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
