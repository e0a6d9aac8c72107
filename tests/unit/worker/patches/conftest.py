from contextlib import ExitStack

import pytest

from django_leasequeue.worker.patches import scope


@pytest.fixture(autouse=True)
def no_open_block(monkeypatch):
    """Hide any run that has outlived an earlier test, since it would keep the patches."""
    monkeypatch.setattr(scope, "_block_count", 0)
    monkeypatch.setattr(scope, "_undo", ExitStack())
    monkeypatch.setattr(scope, "_wrapped", set())
