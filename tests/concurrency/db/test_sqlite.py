"""Tests for SQLite's single write lock, which transactions must take before reading."""

import json
import sqlite3
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
from django.db import connection, transaction

from django_leasequeue.db import errors
from django_leasequeue.models import Job
from django_leasequeue.outcomes import RetryLater, Succeeded
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.helpers import run_together, worker_environment
from tests.support.job_rows import claim, override_connection_options, renew
from tests.support.processes import ROOT
from tests.tasks import add

pytestmark = pytest.mark.skipif(
    "connection.vendor != 'sqlite'", reason="Requires SQLite's database-wide write lock"
)
PROCESSES = 4
JOBS = 150


@pytest.fixture(scope="module")
def claimers():
    """Start subprocesses that wait for the path of a database file to claim jobs from."""
    with ExitStack() as stack:
        yield [
            stack.enter_context(
                subprocess.Popen(
                    [
                        sys.executable,
                        "-W",
                        "error",
                        "-m",
                        "tests.support.scripts.sqlite_claimer",
                    ],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    text=True,
                    cwd=ROOT,
                    env=worker_environment(),
                )
            )
            for _ in range(PROCESSES)
        ]


def send_line(process, line):
    process.stdin.write(f"{line}\n")
    process.stdin.flush()


def expect_line(process, expected_line):
    line = process.stdout.readline()
    if line != f"{expected_line}\n":
        process.kill()
        raise AssertionError(
            f"{line!r} instead of {expected_line!r}: {process.stderr.read()}"
        )


@pytest.mark.parametrize("mode", [None, "IMMEDIATE"])
@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_processes_claim_each_job_once(claimers, journal, mode, tmp_path):
    """Several processes claim each job once, even with SQLite's default settings.

    Each process pauses between reading and updating. Fails if candidates are read first
    and then updated by id alone.
    """
    file, out = tmp_path / "jobs.sqlite3", tmp_path / "claimed"
    Job.objects.dispatch_many(add.spec(number, 0) for number in range(JOBS))
    with connection.cursor() as cursor:
        cursor.execute("VACUUM INTO %s", [str(file)])
    with closing(sqlite3.connect(file)) as copy:
        copy.execute(f"PRAGMA journal_mode={journal}")
    for process in claimers:
        send_line(
            process, json.dumps({"file": str(file), "mode": mode, "out": str(out)})
        )
    # Each process waits until all of them have claimed some jobs.
    for expected_line in ("ready", "begun"):
        for process in claimers:
            expect_line(process, expected_line)
        for process in claimers:
            send_line(process, "go")
    for process in claimers:
        expect_line(process, "done")
    expected = {str(pk) for pk in Job.objects.values_list("id", flat=True)}
    claimed = out.read_text().split()
    assert len(claimed) == len(expected) == JOBS
    assert set(claimed) == expected
    with closing(sqlite3.connect(file)) as copy:
        ends = copy.execute(
            "SELECT DISTINCT status, claims, attempts FROM leasequeue_job"
        )
        assert ends.fetchall() == [("succeeded", 1, 1)]
        workers = copy.execute("SELECT COUNT(DISTINCT worker) FROM leasequeue_job")
        assert workers.fetchone()[0] == PROCESSES


def test_own_transactions_take_write_lock_first(monkeypatch):
    """Next to a busy writer, every operation waits for the lock and none needs a retry.

    Fails if a transaction reads before it writes.
    """
    retry_sleeps = []
    monkeypatch.setattr(errors, "time", SimpleNamespace(sleep=retry_sleeps.append))
    stop = threading.Event()

    def write():
        try:
            for number in range(150):
                with (
                    override_connection_options(transaction_mode=None),
                    transaction.atomic(),
                ):
                    Effect.objects.create(name=str(number))
        finally:
            stop.set()

    def work():
        # Use Django's default mode, in which transactions start without the write lock.
        with override_connection_options(transaction_mode=None):
            while not stop.is_set():
                Job.objects.dispatch(add, [1, 2])
                Job.objects.dispatch(add, [1, 2], dedup="k")
                Job.objects.dispatch_many(
                    [add.spec(1, 2), add.using(dedup="j").spec(1, 2)]
                )
                JobFactory(expired=True)
                held = claim(10)
                for job in held:
                    renew(job.token)
                outcomes = [Succeeded(), RetryLater(0, {"message": ""})]
                Job.objects.settle(list(zip(held[:2], outcomes, strict=False)))
                for job in held[2:]:
                    Job.objects.release(job.token, death="killed")
                Job.objects.filter(dedup_id="j").cancel()

    run_together([write, work, work])
    assert retry_sleeps == []
