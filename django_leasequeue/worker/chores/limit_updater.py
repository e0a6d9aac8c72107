"""Raise and remove the limits of blocked jobs after a deploy. See limits/live/deploys.py."""

from collections.abc import Iterator
from functools import partial
from typing import Any

from django.db.models import Q, QuerySet, TextField
from django.db.models.functions import Cast

from django_leasequeue import clock, db
from django_leasequeue.jobs.leases.claim import ClaimResult
from django_leasequeue.jobs.rows.batching import sorted_id_batches
from django_leasequeue.limits.live import deploys
from django_leasequeue.models import Job, Worker
from django_leasequeue.states import Blocked, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.limit_origins import get_code_digest
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.queue_selection import worker_serves_queue
from django_leasequeue.worker.chores.chore import Chore
from django_leasequeue.worker.options import WorkerOptions

# A job that was dispatched after the worker's start may come from newer code than the
# worker's. It keeps its limits for this many seconds, in which a deploy can finish.
GRACE_SECONDS = 300.0
# The pause between two passes lasts at least this many seconds, and this many times as
# long as it took to list the tasks of the blocked jobs.
_PAUSE_SECONDS, _READ_DURATION_FACTOR = 10.0, 20
_BLOCKED_JOBS = (
    Q(blocked=Blocked.AWAITS_SLOT),
    Q(blocked=Blocked.AWAITS_TURN_IN_LINE, limits__isnull=False),
)


class LimitUpdater(Chore):
    """Goes through the blocked jobs, a step at a time between claims.

    It sends no query until jobs have limits. It then makes one pass, and another whenever
    a claim has met outdated limits, a worker with other limits has left, or a pass has
    had to leave some jobs.
    """

    def __init__(self, options: WorkerOptions, worker: str) -> None:
        super().__init__(self._do_step, 0, options.database, "update the jobs' limits")
        self._options, self._worker_name = options, worker
        self._rows: QuerySet[Job] = QuerySet(Job, using=options.database)
        self._digest = deploys.get_project_digest()
        self._steps: Iterator[None] | None = None
        self._has_seen_limits = self._needs_pass = self._has_left_jobs = False
        # The `queues` and `exclude` of each live worker that declares other limits.
        self._disagreeing_workers: dict[str, tuple[Any, Any]] = {}
        self.is_needed = lambda: self._has_seen_limits
        if not options.drain:
            self.postpone_until(options.chores_due_at)

    def record_claim(self, claim: ClaimResult, has_keys: bool) -> None:
        """Note what a claim has found, and whether any concurrency keys are in use."""
        is_first = not self._has_seen_limits and (has_keys or claim.has_waiting_lines)
        if is_first or claim.found_outdated_limits:
            self._has_seen_limits = self._needs_pass = True
        is_due = claim.seconds_until_due is not None and claim.seconds_until_due <= 0
        if self._options.drain and self._needs_pass and not is_due:
            self.run_in(0)

    def _do_step(self) -> None:
        if self._steps is None:
            self._read_disagreeing_workers()
            if not (self._needs_pass or self._has_left_jobs):
                self.run_in(_PAUSE_SECONDS)
                return
            self._steps = self._make_pass()
            self._needs_pass = self._has_left_jobs = False
        if next(self._steps, True):
            self._steps = None

    def _after_error(self) -> None:
        self._steps, self._has_left_jobs = None, True

    def _make_pass(self) -> Iterator[None]:
        pause = _PAUSE_SECONDS
        for condition in _BLOCKED_JOBS:
            jobs = self._rows.filter(condition, status=Status.PENDING).order_by()
            began = clock.now()
            groups = list(jobs.values_list("task", "queue").distinct())
            pause = max(pause, _READ_DURATION_FACTOR * (clock.now() - began))
            for name, queue in groups:
                is_served = (
                    self._options.selection.get_queue_position(queue) is not None
                )
                if is_served and (task := registry.find_for_job(name, None)):
                    yield from self._update(jobs.filter(task=name), task, queue)
                    yield
        self.run_in(pause)

    def _update(
        self, jobs: QuerySet[Job], task: TaskOptions, queue: str
    ) -> Iterator[None]:
        outdated = (
            jobs.alias(context=Cast("trace_context", TextField()))
            .filter(queue=queue, context__contains='"limits":{"code":"')
            .exclude(context__contains=get_code_digest(task, queue))
        )
        if self._has_disagreeing_worker(queue) or not outdated.exists():
            return
        grace = min(clock.now() - self._options.started_at, GRACE_SECONDS)
        old_enough = outdated.filter(created_at__lt=db.DatabaseNow(-grace))
        for ids in sorted_id_batches(old_enough.values_list("pk", flat=True)):
            self._read_disagreeing_workers()
            if self._has_disagreeing_worker(queue):
                return
            db.update_in_bulk_or_one_by_one(
                db.filter_by_ids(outdated, ids).order_by("pk"),
                partial(deploys.replace_limits, self._rows, task),
            )
            yield
        self._has_left_jobs |= outdated.exists()

    def _read_disagreeing_workers(self) -> None:
        """Read the workers that declare other limits, and request a pass if one has left."""
        others = (
            Worker.objects.using(self._rows.db).live().exclude(name=self._worker_name)
        )
        rows = others.values_list("name", "queues", "exclude", "versions")
        workers = {
            name: (queues, exclude)
            for name, queues, exclude, versions in rows
            if not isinstance(versions, dict) or versions.get("limits") != self._digest
        }
        # No claim reads the jobs that such a worker has blocked until their old limit allows.
        self._needs_pass |= bool(self._disagreeing_workers.keys() - workers.keys())
        self._disagreeing_workers = workers

    def _has_disagreeing_worker(self, queue: str) -> bool:
        return any(
            worker_serves_queue(queues, exclude, queue)
            for queues, exclude in self._disagreeing_workers.values()
        )
