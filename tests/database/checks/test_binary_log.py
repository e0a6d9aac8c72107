"""Tests for the check of the binary log's format, on a private MySQL or MariaDB server."""

from itertools import product

import pytest
from django.db import Error, connection

from django_leasequeue.checks.databases import check_server_configuration
from django_leasequeue.models import Job
from tests import tasks
from tests.support.databases import private_server
from tests.support.job_rows import claim

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]


@pytest.mark.slow
@pytest.mark.skipif(connection.vendor != "mysql", reason="MySQL and MariaDB only")
@pytest.mark.parametrize("is_log_on", [True, False])
def test_w130_is_reported_exactly_if_the_binary_log_prevents_writes(is_log_on):
    tables = [Job._meta.db_table]
    log = {"log_bin": "binlog", "server_id": 1} if is_log_on else {}
    with (
        private_server.run_server(**log) as server,
        private_server.use_as_default_database(server),
    ):
        for log_format, is_session_logged in product(
            ["ROW", "MIXED", "STATEMENT"], [1, 0]
        ):
            connection.close()
            tasks.add.dispatch(1, 1)
            with connection.cursor() as cursor:
                cursor.execute("SET SESSION binlog_format = %s", [log_format])
                cursor.execute("SET SESSION sql_log_bin = %s", [is_session_logged])
            found = [
                warning.id for warning in check_server_configuration(connection, tables)
            ]
            if is_log_on and is_session_logged and log_format == "STATEMENT":
                assert found == ["leasequeue.W130"]
                # A claim would make this process skip the job's id in later tests.
                with pytest.raises(Error, match="BINLOG_FORMAT"):
                    Job.objects.update(priority=1)
            else:
                assert found == []
                assert claim()
