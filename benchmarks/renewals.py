r"""Measure the cost of renewing leases.

    LEASEQUEUE_TEST_DB=postgres python -m tests.support.databases.servers postgres -- \
        python -m benchmarks.renewals

Renews the leases of --jobs running jobs, spread over --tokens claim tokens, as a
supervisor does on each heartbeat. Prints the statements and the time per heartbeat.
Also prints the statements and (on PostgreSQL) the WAL bytes per job and minute for the
given --lease.
"""

import argparse
import json
import os
import sys
import uuid

import django


def main(arguments=None):
    """Run the benchmark, print the results and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.renewals")
    parser.add_argument("--jobs", type=int, default=1000)
    parser.add_argument("--tokens", type=int, default=8)
    parser.add_argument("--lease", type=float, default=300)
    parser.add_argument("--beats", type=int, default=5)
    options = parser.parse_args(arguments)
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
    lease = {"LEASE": options.lease, "SAFETY_BUFFER": options.lease / 10}
    os.environ["LEASEQUEUE_TEST_SETTINGS"] = json.dumps(lease)
    django.setup()
    from django.db import connection

    original_name = connection.settings_dict["NAME"]
    connection.creation.create_test_db(verbosity=0, autoclobber=True)
    try:
        print(_measure_renewals(options, connection))
    finally:
        connection.close()
        connection.creation.destroy_test_db(original_name, verbosity=0)
    return 0


def _measure_renewals(options, connection):
    from django_leasequeue import clock
    from django_leasequeue.models import Job
    from django_leasequeue.queues.queue_selection import QueueSelection
    from tests.tasks import add

    Job.objects.dispatch_many(add.spec(1, 2) for _ in range(options.jobs))
    tokens, jobs_per_token = [], -(-options.jobs // options.tokens)
    for _ in range(options.tokens):
        tokens.append(uuid.uuid4())
        Job.objects.claim(
            QueueSelection(), jobs_per_token, tokens[-1], "host:1:benchmark"
        )
    sent = []

    def count(execute, sql, params, many, context):
        sent.append(sql)
        return execute(sql, params, many, context)

    began, wal = clock.now(), _wal_bytes_written(connection)
    with connection.execute_wrapper(count):
        for _ in range(options.beats):
            renewals = Job.objects.renew_all(tokens).values()
            assert not any(renewal.lost for renewal in renewals)
    seconds = (clock.now() - began) / options.beats
    statements = len(sent) / options.beats
    beats = 60 / (options.lease / 3)
    cells = [
        connection.vendor,
        options.jobs,
        options.tokens,
        f"{statements:g}",
        f"{seconds * 1000:.0f} ms",
        f"{statements * beats / options.jobs:.4f}",
    ]
    if wal is not None:
        used = (_wal_bytes_written(connection) - wal) / options.beats
        cells.append(f"{used * beats / options.jobs:.0f}")
    return "| " + " | ".join(map(str, cells)) + " |"


def _wal_bytes_written(connection):
    """Return the number of WAL bytes that the server has written, or None if it isn't
    PostgreSQL.
    """
    if connection.vendor != "postgresql":
        return None
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '0/0')")
        return int(cursor.fetchone()[0])


if __name__ == "__main__":
    sys.exit(main())
