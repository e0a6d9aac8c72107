"""Tests that Django accepts the options that a worker gives to a pool."""

from unittest import mock

import pytest
from django.db import connections

from django_leasequeue.worker.run.install_patches import install_patches


@pytest.mark.parametrize("pool", [True, {"max_size": 8}])
def test_pool_is_created_with_a_connection_check(pool):
    pytest.importorskip("psycopg_pool")
    database_settings = {
        **connections.settings["default"],
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "shop",
        "CONN_MAX_AGE": 0,
        "CONN_HEALTH_CHECKS": False,
        "OPTIONS": {"pool": pool},
    }
    with mock.patch.dict(connections.settings, {"pooled": database_settings}):
        pooled = connections["pooled"]
        try:
            with install_patches():
                assert pooled.pool._check is not None
        finally:
            pooled._connection_pools.pop("pooled", None)
            del connections["pooled"]
    assert database_settings["OPTIONS"] == {"pool": pool}
    assert database_settings["CONN_HEALTH_CHECKS"] is False
