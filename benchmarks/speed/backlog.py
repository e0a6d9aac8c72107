"""Measures claim cost and worker throughput when the table holds many other jobs."""

import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple
from uuid import uuid4

from django.db import connection

from benchmarks.rows import insert_jobs
from benchmarks.speed import state
from benchmarks.speed.workers import run_workers
from django_leasequeue.models import Job, Queue
from django_leasequeue.queues.queue_selection import QueueSelection
from django_leasequeue.states import Status
from tests.support.query_plans import capture_query_plans

# Each claim is timed this many times. The fastest counts, since other load only adds time.
CLAIM_SAMPLES = 11


class Backlog(NamedTuple):
    """A scenario: the rows in the job table and the queues that the worker serves.

    `fill` inserts a given number of rows. `needs_ready_jobs` is true if the worker
    can't claim any of them. `queues` and `exclude` are the worker's options.
    `selections` holds the (name, queues, exclude) of each queue selection whose claim
    is timed.
    """

    fill: Callable[[int], None]
    needs_ready_jobs: bool
    queues: str = "*"
    exclude: str = ""
    selections: tuple[tuple[str, str, str], ...] = (
        ("one queue", "default", ""),
        ("list", "default,more", ""),
        ("*", "*", ""),
        ("exclusion", "*", "more,untaken"),
    )


def get_backlogs(size: int) -> dict[str, Backlog]:
    """Return the backlog scenarios by name. `size` is the row count of the large ones."""
    many, delayed = f"{size:,}", f"{size // 10:,}"
    spread = (
        ("one queue", "q7", ""),
        ("list", "q7,q3,q5", ""),
        ("*", "*", ""),
        ("exclusion", "*", "q0,q1"),
    )
    return {
        BASELINE_BACKLOG: Backlog(lambda rows: None, needs_ready_jobs=True),
        f"{many} waiting": Backlog(
            lambda rows: insert_jobs(rows, first=rows), needs_ready_jobs=False
        ),
        f"{many} in 50 queues of 3 priorities": Backlog(
            _fill_many_queues, False, selections=spread
        ),
        f"{many} finished": Backlog(_fill_finished, needs_ready_jobs=True),
        f"{delayed} delayed, of higher priority": Backlog(
            _fill_delayed, needs_ready_jobs=True
        ),
        f"{many} in a queue that no worker takes": Backlog(
            lambda rows: insert_jobs(rows, first=rows, queue="untaken", priority=100),
            needs_ready_jobs=True,
            exclude="untaken",
        ),
        f"{many} in a paused queue": Backlog(_fill_paused_queue, needs_ready_jobs=True),
    }


BASELINE_BACKLOG = "few waiting"


def measure_first_jobs(
    db_settings: dict[str, Any],
    backlog: Backlog,
    size: int,
    count: int,
    options: list[str],
) -> tuple[float, dict[str, float]]:
    """Return the jobs per second over the first `count` jobs, and the cost of a claim.

    The cost is given for each queue selection, in milliseconds and in rows and index
    entries read. The table has `size` rows, plus about 2 * `count` ready jobs if
    `backlog.needs_ready_jobs`.
    """
    state.empty_tables()
    backlog.fill(size)
    claimed = max(count // 100, 1)
    if backlog.needs_ready_jobs:
        insert_jobs(2 * count + claimed * (CLAIM_SAMPLES + 1) * len(backlog.selections))
    state.analyze(state.JOB_TABLE)
    costs = {}
    for name, queues, exclude in backlog.selections:
        selection = QueueSelection.parse(queues, exclude)
        costs[f"ms {name}"] = min(
            _time_claim(selection, claimed) for _ in range(CLAIM_SAMPLES)
        )
        # Unlike the time, the number of rows read doesn't depend on the machine's load.
        with capture_query_plans("default") as statements:
            _time_claim(selection, claimed)
        costs[f"rows read {name}"] = float(
            sum(statement.rows_read for statement in statements)
        )
    queue_args = [f"--queues={backlog.queues}"]
    queue_args += [f"--exclude={backlog.exclude}"] * bool(backlog.exclude)
    with run_workers([*options, *queue_args], db_settings) as running:
        records = running.records
        running.wait_for(lambda: records.processes == 1)
        began = records.release_workers()
        running.wait_for(lambda: records.count >= count)
        ended = sorted(when for _, when in records.all())[count - 1]
    return count / ((ended - began) / 1e9), costs


def _time_claim(selection: QueueSelection, limit: int) -> float:
    """Claim `limit` jobs and return the elapsed milliseconds."""
    started = time.perf_counter()
    jobs = Job.objects.claim(selection, limit, uuid4(), "benchmark").jobs
    took = (time.perf_counter() - started) * 1000
    assert len(jobs) == limit, (len(jobs), limit)
    return took


def _fill_many_queues(rows: int) -> None:
    queue = "CONCAT('q', n % 50)" if connection.vendor == "mysql" else "'q' || (n % 50)"
    insert_jobs(rows, sql={"queue": queue, "priority": "n % 3 - 1"})


def _fill_finished(rows: int) -> None:
    now = datetime.now(UTC)
    times = {"started_at": now, "last_attempted_at": now, "finished_at": now}
    insert_jobs(
        rows, first=rows, status=Status.SUCCEEDED, attempts=1, result=None, **times
    )


def _fill_delayed(rows: int) -> None:
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    insert_jobs(rows // 10, first=rows, run_at=tomorrow, priority=50)


def _fill_paused_queue(rows: int) -> None:
    insert_jobs(rows, first=rows, queue="paused", priority=100)
    Queue.objects.pause("paused")
