"""The dispatcher, worker and watcher processes of benchmarks.dedup_storm.

Timestamps come from `clock.now()`, which is comparable across the processes of one
machine.
"""

import random
import re
import time
import uuid
from collections import Counter
from contextlib import contextmanager
from typing import NamedTuple
from unittest import mock

from django.db import Error, connection, transaction
from django.db.models import Count
from django.db.models.functions import Coalesce

from django_leasequeue import Dedup, clock, db
from django_leasequeue.jobs.dispatch.dedup_pass import DedupDispatchAttempt
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import FINAL
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests.tasks import add

# Seconds that an idle process sleeps, to leave the CPU to the other processes.
IDLE_SLEEP_SECONDS = 0.005


class DispatchRecord(NamedTuple):
    """The job id that a dispatch returned, and when the call started and ended."""

    pk: int
    added: bool
    began: float
    ended: float


class ProcessStats:
    """The statistics that one process collects while it runs."""

    def __init__(self):
        self.dispatches: list[DispatchRecord] = []
        self.runs: list[int] = []
        # Maps a job id to the time at which its DELETE returned.
        self.removed: dict[int, float] = {}
        self.lost_inserts = 0
        self.rolled_back = 0
        # Counts deadlocks by the kind of statement that was the victim.
        self.deadlocks: Counter[str] = Counter()
        self.samples = 0
        self.duplicates: list[dict] = []
        # The seconds that it took to store each job's outcome.
        self.settle_seconds: list[float] = []


class RolledBack(Exception):
    """Raised to roll back the caller's transaction on purpose."""


def dispatch(stats, stop, added, report, options):
    """Dispatch jobs with random dedup ids until `stop` is set."""
    rng = random.Random()
    dispatch_function = DISPATCH_MODES[options.dispatch]
    with (
        count_conflicts(stats),
        wrong_lock_order() if options.break_order else mock.MagicMock(),
    ):
        while not stop.is_set():
            # Switch to new dedup ids regularly, since INSERTs race for the first job of an id.
            jobs = added()
            generation = jobs // options.fresh
            # 80% of the time, all dispatchers choose the same id.
            number = jobs if rng.random() < 0.8 else rng.randrange(options.ids)
            key = f"k{number % options.ids}-{generation}"
            began = clock.now()
            try:
                results = dispatch_function(stats, key, options, rng)
            except RolledBack:
                stats.rolled_back += 1
                continue
            ended = clock.now()
            stats.dispatches += [
                DispatchRecord(d.job.pk, d.added, began, ended) for d in results
            ]
            report(sum(d.added for d in results), stats.lost_inserts)


def dispatch_single(stats, key, options, rng):
    return [Job.objects.dispatch(add, [1, 2], dedup=key)]


def dispatch_replacing(stats, key, options, rng):
    return [Job.objects.dispatch(add, [1, 2], dedup=Dedup(key, replace=True))]


def dispatch_in_transaction(stats, key, options, rng):
    """Dispatch in a transaction that is sometimes rolled back, retrying on transient errors."""
    while True:
        try:
            with transaction.atomic():
                results = dispatch_single(stats, key, options, rng)
                if rng.random() < options.rollbacks:
                    raise RolledBack
            return results
        except Error as error:
            if not db.is_transient(error, connection):
                raise


def dispatch_batch(stats, key, options, rng):
    generation = key.partition("-")[2]
    keys = [f"k{number}-{generation}" for number in range(options.ids)]
    rng.shuffle(keys)
    return Job.objects.dispatch_many(add.using(dedup=key).spec(1, 2) for key in keys)


DISPATCH_MODES = {
    "alone": dispatch_single,
    "inside": dispatch_in_transaction,
    "replacing": dispatch_replacing,
    "batch": dispatch_batch,
}


def work(stats, stop, added, report, options):
    """Claim, finish and optionally delete jobs until `stop` is set and no job is left."""
    with count_conflicts(stats):
        while not stop.is_set() or Job.objects.exclude(status__in=FINAL).exists():
            token = uuid.uuid4()
            jobs = Job.objects.claim(QueueSelection.parse("*"), 2, token, "w").jobs
            if not jobs:
                time.sleep(IDLE_SLEEP_SECONDS)
            for job in jobs:
                stats.runs.append(job.id)
                began = clock.now()
                while not try_settle(job):
                    pass
                stats.settle_seconds.append(clock.now() - began)
                if options.remove:
                    # Delete by primary key only, as a worker does when it removes a job
                    # immediately.
                    finished = db.filter_by_ids(
                        Job.objects.all(), [job.id], status__in=FINAL
                    )
                    finished._raw_delete(finished.db)
                    stats.removed[job.id] = clock.now()


def try_settle(job):
    """Try to store the job's success, and return whether it was written."""
    (result,) = Job.objects.settle([(job, Succeeded("3"))])
    if result.write_status is SettleStatus.LOST:
        raise AssertionError(f"Job {job.id} was lost: {result.lease_loss_reason}")
    return result.write_status is SettleStatus.WRITTEN


def watch(stats, stop, added, report, options):
    """Poll for dedup ids that have two unfinished jobs, using a single query per sample."""
    unfinished = Job.objects.exclude(status__in=FINAL).order_by()
    per_id = unfinished.values(key=Coalesce("dedup_id", "released_dedup_id"))
    duplicates = per_id.annotate(jobs=Count("id")).filter(jobs__gt=1)
    while not stop.is_set():
        stats.duplicates += duplicates.all()
        stats.samples += 1
        time.sleep(IDLE_SLEEP_SECONDS)


ROLES = {"dispatch": dispatch, "work": work, "watch": watch}


@contextmanager
def count_conflicts(stats):
    """Count this process's unique violations and the deadlocks in which it was the victim."""

    def wrapper(execute, sql, params, many, context):
        try:
            return execute(sql, params, many, context)
        except Error as error:
            text = str(error).lower()
            stats.lost_inserts += "duplicate" in text or "unique" in text
            if "deadlock" in text:
                stats.deadlocks[describe_statement(sql)] += 1
            raise

    with connection.execute_wrapper(wrapper):
        yield


def describe_statement(sql):
    """Return a short label for a statement: its verb, the columns it sets and how it locks."""
    verb = sql.split(None, 1)[0]
    columns = re.findall(r"SET (.*?) WHERE", sql, re.S)
    names = re.findall(r"[`\"](\w+)[`\"] =", columns[0]) if columns else []
    index_note = "through dedup_id" if re.search(r"dedup_id. = (%s|\')", sql) else ""
    lock = "FOR UPDATE" if "FOR UPDATE" in sql else ""
    return " ".join(filter(None, [verb, ", ".join(names), index_note, lock]))


@contextmanager
def wrong_lock_order():
    """Patch dispatch to lock the existing job through the dedup index, in the wrong lock order."""
    run = DedupDispatchAttempt.run

    def run_with_locking_read(dedup_pass):
        dedup_pass.use_locking_read = dedup_pass.in_caller_transaction = True
        with transaction.atomic():
            return run(dedup_pass)

    with mock.patch.object(DedupDispatchAttempt, "run", run_with_locking_read):
        yield
