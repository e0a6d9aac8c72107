"""The reference model: the queue's documented behaviour, in plain Python.

Read this module as the specification. It uses no database, locks or processes, and
imports nothing from the package. test_machine.py makes the same calls to this model and
to the real queue, and compares the results.

Conventions:

- Each public method of Model is an operation on the queue. A call to one is plain data
  (see call()), so that it can be generated, printed and replayed.
- A job is identified by a `name`, an integer that the caller of dispatch() chooses,
  instead of by a database id.
- Times are seconds since the start of the test. Only sleep() advances the clock.
- Every task takes a single argument, `arg`.
- Operations on several jobs group the job names by result, for example {"cancelled":
  {1, 2}, "unchanged": {3}}.

docs/reference/glossary.md defines terms such as run, round, holder and follower.
"""

from collections import Counter
from copy import copy, deepcopy
from dataclasses import dataclass, field
from fractions import Fraction
from math import inf
from typing import NamedTuple

# --- Configuration of the modelled project. driver.py builds the real settings and
# tasks from these constants.

LEASE, SAFETY_BUFFER, MAX_ERRORS = 1830, 600, 10
# Maps a status to (maximum age in seconds, maximum number of jobs kept). The task
# "fleeting" overrides this with a retention of 0.
RETENTION = {"succeeded": (630, None), "failed": (7230, 1), "cancelled": (3630, None)}
# The queue "capped" has a CONCURRENCY, and "metered" has a RATE with this period.
QUEUE_RATE_PERIOD = 930
QUEUE_ISOLATE_AFTER = {"other": 2, "capped": 2, "metered": 3}
# The task "derived" builds its dedup id and its concurrency key from its argument,
# using these templates.
DERIVED_DEDUP_ID, DERIVED_CONCURRENCY_KEY = "id{}", "key{}"
# The limits in the code until a deploy changes them: those of "derived" and of two queues.
DECLARED_LIMITS = {"derived": 1, "capped": 2, "metered": 2}
# The task "shared" does the same for its share, which has the weight 2.
DERIVED_SHARE_KEY, DERIVED_SHARE_WEIGHT = "share{}", 2
# The task "delayed" has this delay.
TASK_DELAY = 930
# The number of crashes of its own process that a job survives. The task "unrepeatable"
# has max_recoveries=0 instead, so no interruption of any kind repeats it.
MAX_RECOVERIES = 1
# The periods of the limits that the project declares for each key. A concurrency key has
# the period None. Any other key has only that.
KEY_PERIODS = {"k": [None, 930], "r": [150, 930], "c": [930], "queue:metered": [930]}
# Every loop iterates over range(LOOP_LENGTH).
LOOP_LENGTH, LOOP_BATCH_SIZE = 7, 3

# The number of rounds of turns by which one share may get ahead of another.
MAX_LEAD = 2
UNFINISHED_STATUSES = ("pending", "running")
# The attributes of Model that a rollback restores.
TRANSACTIONAL_STATE = ("jobs", "pause_ends", "key_pause_ends", "overrides")
# Maps a job's status to the exception that is raised when its result is requested.
RESULT_ERRORS_BY_STATUS = {
    "failed": "JobFailed",
    "cancelled": "JobWasCancelled",
    "removed": "JobGone",
}


class Call(NamedTuple):
    """A method call as plain data: the method's name and its keyword arguments."""

    operation: str
    arguments: dict

    def __repr__(self):
        arguments = "".join(f", {k}={v!r}" for k, v in self.arguments.items())
        return f"call({self.operation!r}{arguments})"


def call(operation, **arguments):
    """Return a Call of the method named `operation` on Model or driver.Driver."""
    return Call(operation, arguments)


class ExpectedError(Exception):
    """An exception that the real queue is expected to raise, given by its class name.

    A call that raises it leaves the queue unchanged.
    """


class Limit(NamedTuple):
    """A concurrency limit on a key or, if `per` (seconds) is set, a rate limit."""

    key: str
    limit: int
    per: int | None = None
    cost: int = 1


@dataclass
class Usage:
    """The part of a rate that a run has used. It counts for one period from `time`."""

    run: tuple
    key: str
    per: int
    time: int
    cost: int


class Turn(NamedTuple):
    """A job's place in a fair order: a call of give_turns(), and the rounds of turns before it."""

    sweep: int
    rounds: Fraction


@dataclass
class Job:
    """The state of one job. driver.py compares most fields with the real database row."""

    name: int
    task: str
    arg: object  # A number. It arrives as it was given, whether it is an int or a Decimal.
    queue: str
    priority: int
    run_at: int  # The time at which the job is really due, whatever its turn.
    max_attempts: int
    group: str | None
    meta: dict
    timeout: int | None
    expires_at: int | None
    limits: list  # Concurrency limits come before rate limits.

    # The options, "concurrency" and "rate", whose limits came from using() or change().
    given: set = field(default_factory=set)
    status: str = "pending"
    round: int = 1
    attempts: int = 0
    claims: int = 0
    errors: int = 0
    result: object = None  # Stays None if the result could not be stored.
    progress: object = None
    steps: set = field(default_factory=set)
    has_started: bool = False
    created_at: int = field(default=0, compare=False)
    finished_at: int | None = None
    awaits_retry: bool = False

    # Maps the name of each loop to the number of items that are stored as done.
    loops: dict = field(default_factory=dict)
    # A wait is ("sleep", name) or ("signal", name). It is open, and has a wake time, from
    # when a run reaches it until a run gets past it.
    open_waits: dict = field(default_factory=dict)
    passed_waits: set = field(default_factory=set)
    signals: dict = field(default_factory=dict)  # Maps names to values.
    continuations: int = 0  # The number of manual retries that kept the steps.

    share: str | None = None
    share_weight: int | None = None
    turn: Turn | None = field(default=None, compare=False)
    # The claim order before a cancel and a retry, at which a waiting line may still list the job.
    cancelled_order: tuple | None = field(default=None, compare=False)

    # Deduplication state.
    dedup_id: str | None = None
    released_dedup_id: str | None = None
    dedup_ttl: int | None = None
    dedup_until: int | None = None
    dedup_hold: str = ""
    suppressed: int = 0

    # Dependencies on other jobs. `after` contains job names (int) and group labels (str).
    after: list = field(default_factory=list)
    even_if_failed: bool = False
    # The group label of each job that was deleted from a group in `after`.
    removed_members: list = field(default_factory=list)
    # The groups with a member that was a duplicate of this job.
    skipped_in: set = field(default_factory=set)
    awaits_jobs: bool = False
    cancelled_for_predecessor: bool = False
    after_group: str | None = None  # Only while the job is waiting for the group.
    awaited_group: str | None = None  # The same label, which a retry needs.

    # The current run, and the requests (cancel, rerun, supersede) made while it is running.
    token: int | None = None
    claimed_at: int | None = None
    lease_ends: int | None = None
    is_first_run: bool = False
    cancel_requested: bool = False
    must_terminate: bool = False  # Whether the supervisor must end the current run.
    rerun: bool = False
    next_arg: int | None = None
    next_run_at: int | None = None
    superseded_by: int | None = None
    cancelled_for_newer: bool = False  # Whether the job was superseded while pending.

    # Crash tracking. After ISOLATE_AFTER recoveries a job is a suspect, which means that it
    # runs in a process of its own. `lost_alone` counts the crashes in such a process.
    recoveries: int = 0
    lost_alone: int = 0
    suspect: bool = False
    # True if a run of the current attempt was interrupted, False if its runs only stopped
    # between the items of a loop, and otherwise None.
    redelivered: bool | None = None

    @property
    def concurrency_key(self):
        return next((limit.key for limit in self.limits if limit.per is None), None)

    @property
    def task_key(self):
        return f"task:{self.task}"

    @property
    def has_records(self):
        return bool(self.steps or self.loops or self.open_waits or self.passed_waits)

    @property
    def may_be_repeated(self):
        if self.task == "unrepeatable":
            return not self.redelivered
        return self.lost_alone <= MAX_RECOVERIES

    @property
    def lane(self):
        return self.queue, self.priority

    @property
    def claim_order(self):
        # sorted() is stable and Model.jobs is in creation order, so the oldest job wins ties.
        return -self.priority, self.run_at, self.has_rate_or_multiple_limits

    @property
    def has_rate_or_multiple_limits(self):
        return len(self.limits) > 1 or any(limit.per for limit in self.limits)

    def withdraw_rerun(self):
        self.rerun, self.next_arg, self.next_run_at = False, None, None


class Model:
    """An in-memory model of the whole queue.

    `vendor` is the `connection.vendor` of the database whose behaviour is modelled.
    """

    def __init__(self, vendor="sqlite"):
        self.vendor = vendor
        self.now = 0
        self.jobs = {}  # Maps name to Job, in creation order.
        self.pause_ends = {}  # Maps each queue to the end of its last pause.
        self.key_pause_ends = {}  # The same for each key. A task's key is "task:NAME".
        self.overrides = {}  # Maps (key, period) to the limit that replaces the jobs' own.
        self.changed_keys = set()  # The keys that were ever paused or overridden.
        self.declared, self.has_deployed = dict(DECLARED_LIMITS), False
        self.sweeps = 0
        self.rate_usage = []  # Contains Usage objects, oldest first.
        # Maps (job name, claim count) to the worker's token, for each run that its
        # worker has not ended yet. This includes runs that have lost their lease.
        self.runs = {}
        # Maps each run whose task got JobSuspended to the wait that raised it, or to
        # None if a loop did.
        self.suspended_runs = {}
        self.refused_runs = set()  # See may_call_task().
        # The job's expiry when each run was claimed, and the runs that are retries.
        self.run_expiries, self.retry_runs = {}, set()
        self.in_transaction = False

    def apply(self, call):
        """Execute a Call and return its result, or ("raises", exception name) if it raises."""
        try:
            return getattr(self, call.operation)(**call.arguments)
        except ExpectedError as error:
            return "raises", str(error)
        finally:
            self._follow_code()

    def sleep(self, seconds):
        self.now += seconds

    def atomic(self, calls, commit=True):
        """Execute the calls in order in a transaction or savepoint, and return their results.

        If `commit` is False, all of their changes are rolled back.
        """
        saved = {name: deepcopy(getattr(self, name)) for name in TRANSACTIONAL_STATE}
        was_in_transaction, self.in_transaction = self.in_transaction, True
        results = [self.apply(call) for call in calls]
        self.in_transaction = was_in_transaction
        if not commit:
            vars(self).update(saved)
        return results

    # --- Dispatching (tasks.md, options.md, dedup.md)

    def dispatch(self, by=None, **spec):
        """Dispatch a job and return (job name, outcome).

        For a duplicate, the name is that of the existing job that holds the dedup id.
        `by` is the run whose task makes the call, if any.
        """
        return self.dispatch_many([spec], by)[0]

    def dispatch_many(self, specs, by=None):
        """Dispatch the specs in order. If one of them raises, none takes effect.

        A spec's `after` may refer to an earlier spec in the same call.
        """
        self._validate_batch(specs)
        saved_jobs, results = deepcopy(self.jobs), {}
        batch = [self._new_job(**spec) for spec in specs]
        duplicates = []  # Contains (holder, duplicate) pairs.
        try:
            for spec in specs:
                predecessor_names = spec.get("after", [])
                after = [
                    results[name][0] if name in results else name
                    for name in predecessor_names
                ]
                spec = {**spec, "after": after}
                name, outcome = results[spec["name"]] = self._dispatch(by, **spec)
                if outcome != "added":
                    duplicates.append((copy(self.jobs[name]), self._new_job(**spec)))
            awaited = _get_awaited([*saved_jobs.values(), *batch])
            for holder, duplicate in duplicates:
                if (group := duplicate.group) not in (None, holder.group):
                    self.jobs[holder.name].skipped_in.add(group)
                    for job in self.jobs.values():
                        if job.awaits_jobs and group in job.after:
                            self._follow_holders(job, [self.jobs[holder.name]])
            for name in self.jobs.keys() - saved_jobs.keys():
                self._follow_holders(self.jobs[name], self.jobs.values())
            for holder, duplicate in duplicates:
                self._check_workflow(holder, duplicate, awaited)
        except ExpectedError:
            self.jobs = saved_jobs
            raise
        return list(results.values())

    def _check_workflow(self, holder, duplicate, awaited):
        """Refuse a duplicate whose place in a workflow its unfinished holder doesn't take."""
        if holder.status not in UNFINISHED_STATUSES:
            return
        jobs = self.jobs.values()
        unfinished = [job for job in jobs if job.status in UNFINISHED_STATUSES]
        busy_groups = {job.group for job in unfinished}.union(
            *(job.skipped_in for job in unfinished if job.name != holder.name)
        )
        is_waiting = holder.awaits_jobs or holder.after_group
        not_awaited = {duplicate.after_group} - {None, holder.after_group}
        if not holder.awaits_jobs:
            not_awaited.update(duplicate.after)
        if (
            (is_waiting and duplicate.group in awaited - {holder.group})
            or not {*duplicate.after} <= {*self.jobs[holder.name].after}
            or not_awaited & busy_groups
        ):
            raise ExpectedError("DedupConflict")

    def chain(self, stages):
        """Dispatch stages (lists of specs), each of which waits for the previous stage."""
        specs, previous = [], []
        for stage in stages:
            specs += [{**s, "after": [*previous, *s.get("after", [])]} for s in stage]
            previous = [spec["name"] for spec in stage]
        return self.dispatch_many(specs)

    def _validate_batch(self, specs):
        """Reject a batch of specs that could never complete.

        That is the case if their dependencies form a cycle, or if a job and the
        predecessors it needs include both a superseding job and the job that it
        supersedes.
        """
        jobs = [self._new_job(**spec) for spec in specs]

        def ancestors(job, follows):
            ancestor_jobs = [candidate for candidate in jobs if follows(job, candidate)]
            for ancestor in ancestor_jobs:
                ancestor_jobs += [
                    candidate
                    for candidate in jobs
                    if follows(ancestor, candidate) and candidate not in ancestor_jobs
                ]
            return ancestor_jobs

        def needs(job, other):
            return _follows(job, other) and not job.even_if_failed

        superseded = []  # Contains (older job, newer job) pairs.
        for index, (spec, job) in enumerate(zip(specs, jobs, strict=True)):
            is_duplicate = job.dedup_id and any(
                (candidate.queue, candidate.dedup_id) == (job.queue, job.dedup_id)
                for candidate in jobs[:index]
            )
            if spec.get("supersedes") and not is_duplicate:
                key = job.concurrency_key
                superseded += [
                    (candidate, job)
                    for candidate in jobs[:index]
                    if candidate.concurrency_key == key
                ]
        for job in jobs:
            workflow = [job, *ancestors(job, needs)]
            if job in ancestors(job, _waits_for) or any(
                older in workflow and newer in workflow for older, newer in superseded
            ):
                raise ExpectedError("ValueError")

    def _new_job(
        self, name, task="plain", arg=0, queue="default", priority=0, delay=None, run_at=None,
        group=None, max_attempts=1, meta=None, timeout=None, expires=None, expires_at=None,
        dedup=None, concurrency=(), supersedes=False, rate=(), share=None,
        after=(), even_if_failed=False, after_group=None,
    ):  # fmt: skip
        """Build a Job from dispatch options, without adding it to the queue."""
        if (after and after_group) or (even_if_failed and not after):
            raise ExpectedError("ValueError")
        if delay is None:
            delay = TASK_DELAY if task == "delayed" else 0
        run_at = self.now + delay if run_at is None else run_at
        expires_at = expires_at if expires is None else self.now + expires
        given = _get_given_options(concurrency or None, rate or None)
        if task == "derived":
            dedup = dedup or {"id": DERIVED_DEDUP_ID.format(arg)}
        concurrency = concurrency or _get_task_limits(self.declared, task, arg)
        limits = [Limit(*limit) for limit in (*concurrency, *rate)]
        job = Job(
            name, task, arg, queue, priority, run_at, max_attempts, group, meta or {},
            timeout, expires_at, _with_queue_limits(self.declared, limits, queue), given,
            after=list(dict.fromkeys(after)), awaits_jobs=bool(after),
            even_if_failed=even_if_failed, created_at=self.now,
            after_group=after_group, awaited_group=after_group,
        )  # fmt: skip
        if task == "shared":
            share = share or (
                fill_placeholder(DERIVED_SHARE_KEY, arg),
                DERIVED_SHARE_WEIGHT,
            )
        if share:
            job.share, job.share_weight = share
        if dedup:
            job.dedup_id, job.dedup_ttl = dedup["id"], dedup.get("ttl")
            job.dedup_until = job.dedup_ttl and self.now + job.dedup_ttl
            job.dedup_hold = dedup.get("until", "" if job.dedup_ttl else "finished")
        return job

    def _dispatch(self, by, **spec):
        job = self._new_job(**spec)
        if job.expires_at is not None and job.expires_at <= job.run_at:
            raise ExpectedError("ValueError")
        if holder := self._get_dedup_holder(job.queue, job.dedup_id):
            rules = self._get_duplicate_rules(holder, job, spec, by)
            outcome = self._apply_duplicate(holder, job, **rules)
            if rules.get("replace") and outcome in ("replaced", "rerun"):
                priority = holder.priority
                for name in ("priority", "max_attempts", "timeout", "meta"):
                    if name in spec and spec[name] != {}:
                        setattr(holder, name, spec[name])
                if outcome == "replaced" and holder.priority != priority:
                    holder.turn = None
            return holder.name, outcome
        if any(
            isinstance(predecessor, int) and predecessor not in self.jobs
            for predecessor in job.after
        ):
            raise ExpectedError("JobGone")
        if spec.get("supersedes"):
            self._supersede(job)
        self.jobs[job.name] = job
        return job.name, "added"

    def _get_dedup_holder(self, queue, dedup_id):
        """Return the job that currently holds the dedup id in this queue, or None.

        If a job still has the id but its hold has ended, release the id as a side
        effect.
        """
        for job in self.jobs.values():
            if dedup_id and (job.queue, job.dedup_id) == (queue, dedup_id):
                if self._holds_dedup_id(job):
                    return job
                self._cancel_expired([job])
                job.dedup_id, job.released_dedup_id = None, dedup_id
        return None

    def _holds_dedup_id(self, job):
        until, is_unfinished = job.dedup_hold, job.status in UNFINISHED_STATUSES
        holds = until == "removed" or (until == "finished" and is_unfinished)
        return (holds or self._is_in_dedup_window(job)) and not self._has_expired(job)

    def _get_duplicate_rules(self, holder, new, spec, by):
        """Return a duplicate's dedup options, with those that the holder's run makes necessary."""
        rules = spec.get("dedup", {})
        asks_for_rerun = rules.get("rerun") or rules.get("debounce")
        keeps_id = holder.dedup_hold == "removed" or self._is_in_dedup_window(holder)
        if holder.status == "running" and by == (holder.name, holder.claims):
            usual_delay = TASK_DELAY if new.task == "delayed" else 0
            is_later = "run_at" in spec or spec.get("delay", 0) > usual_delay
            is_echo = not is_later and new.arg == holder.arg
            if not (asks_for_rerun or keeps_id or is_echo):
                raise ExpectedError("DedupConflict")
        elif holder.status == "running" and not keeps_id:
            is_stopping = holder.cancel_requested and not holder.rerun
            is_outdated = rules.get("replace") and (
                holder.rerun or new.arg != holder.arg
            )
            if is_stopping or (is_outdated and not asks_for_rerun):
                rules = rules | {"debounce": True}
        if rules.get("debounce"):
            rules = rules | {"replace": True, "postpone": True, "rerun": True}
        return rules

    def _apply_duplicate(
        self, holder, new, extend=False, replace=False, postpone=False, rerun=False,
        debounce=False, max_delay=None, **_,
    ):  # fmt: skip
        """Apply a duplicate dispatch's dedup options to the existing job; return the outcome."""
        if holder.task != new.task:
            raise ExpectedError("DedupConflict")
        outcome = "skipped"
        holder.suppressed += 1
        if extend and holder.dedup_ttl:
            outcome, holder.dedup_until = "extended", self.now + holder.dedup_ttl
        is_paused = holder.status == "pending" and holder.has_records
        needs_rerun = rerun and (
            holder.status == "running"
            or (is_paused and (holder.redelivered is not None or not replace))
        )
        due_at = new.run_at
        if max_delay:
            waits_since = holder.claimed_at if holder.claims else holder.created_at
            due_at = min(due_at, max(holder.run_at, waits_since + max_delay))
        if replace and holder.status == "pending" and not needs_rerun:
            outcome = "replaced"
            holder.limits, holder.expires_at = new.limits, new.expires_at
            holder.given = new.given
            is_too_late = self._expires_before(holder, holder.run_at) or (
                holder.attempts and (holder.expires_at or inf) <= holder.run_at
            )
            if debounce and holder.attempts and not holder.open_waits:
                holder.run_at, holder.turn = max(holder.run_at, due_at), None
            elif postpone or holder.open_waits or is_too_late:
                holder.run_at, holder.turn = due_at, None
            if (holder.share, holder.share_weight) != (new.share, new.share_weight):
                holder.turn = None
            holder.share, holder.share_weight = new.share, new.share_weight
            self._set_argument(holder, new.arg)
        if needs_rerun:
            outcome, holder.rerun, holder.superseded_by = "rerun", True, None
            holder.next_run_at = due_at if debounce else None
            if replace:
                holder.next_arg = new.arg
                new_keys = {x.key for x in new.limits} - {x.key for x in holder.limits}
                if new_keys and new.arg != holder.arg:
                    raise ExpectedError("DedupConflict")
        elif holder.status == "running" and holder.is_first_run:
            # A job that was claimed less than 10 seconds before its expiry may be
            # released without starting, and then expire. Keep the later expiry so that
            # the duplicate's work isn't lost.
            expires_at = holder.expires_at or inf
            if expires_at - holder.claimed_at < 10:
                holder.expires_at = new.expires_at and max(new.expires_at, expires_at)
        elif holder.status == "pending" and (holder.expires_at or inf) <= self.now:
            # The job's retry would fail without doing the duplicate's work.
            holder.expires_at = new.expires_at if holder.attempts else holder.expires_at
        return outcome

    def _set_argument(self, job, arg):
        job.arg = arg
        # The work of earlier runs belongs to the old argument, so discard it.
        if job.has_records:
            self._reset_round(job)

    def _supersede(self, new):
        """Cancel pending jobs with `new`'s concurrency key; mark running ones as superseded."""
        for job in self.jobs.values():
            if job.concurrency_key == new.concurrency_key:
                if job.status == "pending":
                    self._finish(job, "cancelled")
                    job.cancelled_for_newer = True
                elif job.status == "running":
                    job.superseded_by = new.name
                    job.withdraw_rerun()

    # --- Managing jobs (jobs.md). `jobs` is a list of job names. Names of deleted jobs
    # are ignored.

    def cancel(self, jobs, terminate=False):
        """Cancel pending jobs immediately, and request the cancellation of running jobs.

        A request to `terminate` lasts exactly as long as the job's current run.
        """

        def cancel(job):
            if job.status == "pending":
                self._finish(job, "cancelled")
                return "cancelled"
            if job.status == "running":
                job.cancel_requested = True
                job.must_terminate |= terminate
                job.withdraw_rerun()
                return "requested"
            return "unchanged"

        return _group_by_result(self._get_jobs(jobs), cancel)

    def retry(self, jobs, keep_steps=True, outdated=False, by_id=True, status=None):
        """Retry jobs, and the followers that were cancelled for them.

        The queryset's filter lists the jobs' ids if `by_id` is True, and may name a
        `status`. Without either, only failed jobs are retried. A job that has succeeded
        is never retried with `keep_steps`.
        """
        names, omitted = self._select_for_retry(
            jobs, keep_steps, outdated, by_id, status
        )
        followers, outdated_followers = self._plan_followers(names)
        result = self._retry_jobs(names | followers, keep_steps, resumed=followers)
        return _add_omitted(result, omitted | outdated_followers)

    def _select_for_retry(
        self, jobs, keep_steps, outdated=False, by_id=True, status=None
    ):
        """Return the names of the jobs to retry, and of those that are omitted."""
        if keep_steps and status == "succeeded":
            raise ExpectedError("ValueError")
        selected = [job for job in self._get_jobs(jobs) if status in (None, job.status)]
        self._cancel_expired(selected)
        names, omitted = {job.name for job in selected}, set()
        if not (by_id or status):
            omitted = {
                j.name for j in selected if j.status in ("succeeded", "cancelled")
            }
        elif keep_steps:
            omitted = {job.name for job in selected if job.status == "succeeded"}
        if not outdated:
            omitted |= self._find_outdated(names - omitted)
        return names - omitted, omitted

    def _find_outdated(self, names):
        """Return the names of those jobs that expired, or that a newer job has replaced."""

        def is_withdrawn(job):
            is_superseded = job.cancelled_for_newer or job.superseded_by is not None
            return self._expires_before(job, self.now) or (
                job.status in ("failed", "cancelled") and is_superseded
            )

        def keeps_dedup_id(job):
            if job.status in UNFINISHED_STATUSES:
                return self._holds_dedup_id(job)
            return job.name in names and not is_withdrawn(job)

        def is_replaced(job):
            # The job that took the dedup id may be gone, so the loss itself is the evidence.
            if job.status not in ("failed", "cancelled") or not job.released_dedup_id:
                return False
            return not any(
                other.name < job.name or other.arg == job.arg or keeps_dedup_id(other)
                for other in self.jobs.values()
                if (other.queue, other.dedup_id) == (job.queue, job.released_dedup_id)
            )

        jobs = self._get_jobs(names)
        return {job.name for job in jobs if is_withdrawn(job) or is_replaced(job)}

    def _plan_followers(self, names):
        """Return the followers that a retry of these jobs brings back, and the outdated ones.

        A follower stays cancelled if it needs another job that stays unsuccessful.
        """
        stopped = self._get_jobs(self._find_stopped_followers(names))
        candidates = {job.name for job in stopped if job.cancelled_for_predecessor}
        outdated = self._find_outdated(candidates)
        candidates -= outdated
        blocked = self._find_blocked(candidates, retried=names)
        return candidates - blocked, outdated

    def _find_stopped_followers(self, names):
        """Return the jobs that need these finished jobs, and wait or were cancelled for that."""

        def stops(job, other):
            is_stopped = other.awaits_jobs or other.cancelled_for_predecessor
            return is_stopped and _follows(other, job) and not other.even_if_failed

        jobs = [j for j in self._get_jobs(names) if j.status not in UNFINISHED_STATUSES]
        finished = {job.name for job in jobs}
        return {job.name for job in self._closure(jobs, stops)} - finished

    def _retry_jobs(self, jobs, keep_steps, resumed):
        """Make finished jobs pending again, unless another job now holds their dedup id.

        If a job is skipped because of such a conflict, its followers are skipped too.
        The jobs in `resumed` come back with their workflow, and don't start early.
        """
        skipped = []  # Contains (job, the other job that holds its dedup id) pairs.
        retried = {}  # One job for each dedup id, even if its window has closed.

        def retry(job):
            if job.status in UNFINISHED_STATUSES:
                return "unfinished"
            if job.name in closing or (keep_steps and job.status == "succeeded"):
                return "omitted"
            holders = [holder for other, holder in skipped if _waits_for(job, other)]
            dedup_key = job.queue, job.released_dedup_id
            if job.released_dedup_id and dedup_key in retried:
                holders.append(retried[dedup_key])
            if holder := holders[0] if holders else self._get_dedup_holder(*dedup_key):
                skipped.append((job, holder))
                return "conflicts", holder.name
            if job.released_dedup_id:
                job.dedup_id, job.released_dedup_id = job.released_dedup_id, None
            run_at = max(job.run_at, self.now) if job.name in resumed else self.now
            if job.status == "cancelled":
                job.cancelled_order = job.cancelled_order or job.claim_order
            self._restart(job, keep_steps)
            job.run_at = run_at
            job.awaits_jobs, job.after_group = bool(job.after), job.awaited_group
            retried[job.queue, job.dedup_id] = job
            return "retried"

        def must_reacquire_dedup_id(job):
            return (
                job.status not in UNFINISHED_STATUSES
                and job.released_dedup_id is not None
            )

        # Retry predecessors before their followers. Apart from that, if several jobs
        # compete for a dedup id, prefer the job that still has it, and otherwise the
        # newest job.
        remaining, order = self._cancel_expired(self._get_jobs(jobs)), []
        while candidates := [
            j
            for j in remaining
            if not any(_waits_for(j, predecessor) for predecessor in remaining)
        ]:
            order.append(
                next(
                    (job for job in candidates if not must_reacquire_dedup_id(job)),
                    candidates[-1],
                )
            )
            remaining.remove(order[-1])
        closing = self._find_jobs_closing_cycles(order + remaining)
        return _group_by_result(order + remaining, retry)

    def _find_jobs_closing_cycles(self, jobs):
        """Return the jobs that would wait for themselves after a retry, and their followers."""
        waiting = [j for j in self.jobs.values() if j.awaits_jobs or j.after_group]
        closing = set()
        for job in jobs:
            if job.status in UNFINISHED_STATUSES:
                continue
            needed = self._closure(
                [job], lambda a, b: _waits_for(a, b) and b in waiting
            )
            if closing & {*job.after} or any(_waits_for(j, job) for j in needed):
                closing.add(job.name)
            else:
                waiting.append(job)
        return closing

    def resume_jobs(self, jobs, keep_steps=True):
        """Retry the failed jobs of these jobs' workflows, and the followers cancelled for them."""
        to_retry, staying = self._plan_resume(self._get_workflow(jobs))
        result = self._retry_jobs(to_retry, keep_steps, resumed=to_retry)
        return _add_omitted(staying | result, staying.get("omitted", set()))

    def _get_workflow(self, names):
        """Return the names of the jobs in the workflows of the named jobs."""
        downstream = self._closure(self._get_jobs(names), lambda a, b: _follows(b, a))
        workflow = self._closure(
            list(downstream), lambda a, b: _follows(a, b) and b.status != "succeeded"
        )
        roots = {job.name for job in workflow if job.status in ("failed", "cancelled")}
        if roots <= {job.name for job in downstream}:
            return {job.name for job in workflow}
        return self._get_workflow({*names, *roots})

    def _closure(self, jobs, is_next):
        """Extend the list `jobs` by all jobs that `is_next(job, other)` leads to."""
        for job in jobs:
            jobs += [
                other
                for other in self.jobs.values()
                if is_next(job, other) and other not in jobs
            ]
        return jobs

    def _plan_resume(self, names):
        """Return the names of the jobs to retry, and those of the jobs that stay, by reason."""
        jobs = self._get_jobs(names)
        candidates = {
            j.name for j in jobs if j.status == "failed" or j.cancelled_for_predecessor
        }
        left_cancelled = {j.name for j in jobs if j.status == "cancelled"} - candidates
        outdated = self._find_outdated(candidates)
        candidates -= outdated
        blocked = self._find_blocked(candidates)
        staying = {
            "omitted": outdated,
            "cannot_start": candidates & blocked,
            "left_cancelled": left_cancelled,
        }
        return candidates - blocked, {
            why: names for why, names in staying.items() if names
        }

    def _find_blocked(self, candidates, retried=()):
        """Return the jobs that can't succeed, although `candidates` and `retried` are retried."""
        jobs = self.jobs.values()
        blocked = {job.name for job in jobs if job.status in ("failed", "cancelled")}
        blocked -= {*candidates, *retried}

        def cannot_start(job):
            return not job.even_if_failed and any(
                name in blocked or (status == "removed" and not job.claims)
                for name, status in self._predecessor_statuses(job)
            )

        undecided = [job for job in jobs if job.name in candidates or job.awaits_jobs]
        while new := {job.name for job in undecided if cannot_start(job)} - blocked:
            blocked |= new
        return blocked

    def run_now(self, jobs):
        """Make pending jobs that are scheduled for later due now."""

        def run_now(job):
            if job.status != "pending":
                return "not_waiting"
            if job.run_at <= self.now:
                return "unchanged"
            job.run_at = self.now
            return "made_due"

        return _group_by_result(self._cancel_expired(self._get_jobs(jobs)), run_now)

    def change(
        self, jobs, delay=None, arg=None, queue=None, limits=None, concurrency=None,
        rate=None, keep_steps=None, **values,
    ):  # fmt: skip
        """Update pending jobs. `values` may contain priority, run_at and max_attempts.

        A new argument for a job with records needs `keep_steps`.
        """

        def updated_copy(job):
            new = deepcopy(job)
            if arg not in (None, job.arg):
                if keep_steps:
                    new.arg = arg
                else:
                    self._set_argument(new, arg)
                    if (
                        job.open_waits
                    ):  # The wait is discarded, and so is its wake time.
                        new.run_at = min(self.now, job.run_at)
                if job.task == "derived":
                    _update_derived_keys(new, job.arg)
                if job.share == fill_placeholder(DERIVED_SHARE_KEY, job.arg):
                    new.share = fill_placeholder(DERIVED_SHARE_KEY, arg)
            vars(new).update(values)
            if delay is not None:
                new.run_at = self.now + delay if delay else min(self.now, job.run_at)
            if limits:
                _update_limits(self.declared, new, keeps_others=limits == "update")
            if queue not in (None, job.queue):
                job_limits = [
                    limit for limit in new.limits if limit.key != f"queue:{job.queue}"
                ]
                new.queue, new.limits = (
                    queue,
                    _with_queue_limits(self.declared, job_limits, queue),
                )
            _replace_limits(self.declared, new, concurrency, rate)
            if (new.lane, new.share, new.run_at) != (job.lane, job.share, job.run_at):
                new.turn = None
            return new

        def change(job):
            if job.status != "pending":
                return "not_waiting"
            new = updated_copy(job)
            if new == job:
                return "unchanged"
            is_new_id = (new.queue, new.dedup_id) != (job.queue, job.dedup_id)
            if is_new_id and (
                holder := self._get_dedup_holder(new.queue, new.dedup_id)
            ):
                return "conflicts", holder.name
            self.jobs[job.name] = new
            return "changed"

        selected = self._cancel_expired(self._get_jobs(jobs))
        for job in selected:
            is_half_done = job.status == "pending" and job.has_records
            if is_half_done and arg not in (None, job.arg) and keep_steps is None:
                raise ExpectedError("ValueError")
            run_at = updated_copy(job).run_at
            is_delayed = job.status == "pending" and run_at != job.run_at
            is_too_late = self.now < self._get_start_deadline(job) <= run_at
            if len(jobs) == 1 and is_delayed and is_too_late:
                raise ExpectedError("ValueError")
        return _group_by_result(selected, change)

    def force_release(self, jobs, claims=None):
        """Take running jobs away from their workers and make them pending again.

        `claims` maps job names to expected claim counts. A job with a different count
        is skipped.
        """

        def force_release(job):
            if job.status != "running":
                return "not_running"
            if (claims or {}).get(job.name, job.claims) != job.claims:
                return "claimed_since"
            job.redelivered = True
            self._end_run(job, "pending")
            return "released" if job.status == "pending" else "cancelled"

        return _group_by_result(self._get_jobs(jobs), force_release)

    def remove(self, jobs):
        """Delete jobs, unless they are running, in a dedup window or needed by a follower."""

        def reason_to_keep(job):
            if job.status == "running":
                return "running"
            return "in_window" if self._is_in_dedup_window(job) else None

        def remove(job):
            if reason := reason_to_keep(job) or (
                self._is_needed_by_follower(job) and "busy"
            ):
                return reason
            # A job that didn't succeed and is removed manually no longer counts as a
            # member of its group, so the group's followers ignore it.
            self._delete(job, record_removal=job.status == "succeeded")
            return "removed"

        # Remove pending jobs first, because removing a follower allows its predecessors
        # to be removed too.
        selected = sorted(self._get_jobs(jobs), key=lambda job: job.status != "pending")
        return _group_by_result(selected, remove)

    def prune(self, queue=None, dry_run=False):
        """Delete finished jobs whose retention has ended, and return the counts by status."""
        finished = [
            job for job in self.jobs.values() if job.status not in UNFINISHED_STATUSES
        ]
        newer_counts, removed = Counter(), Counter()
        newest_first = sorted(finished, key=lambda job: job.finished_at)[::-1]
        for job in sorted(
            newest_first, key=lambda job: (job.status, job.queue, job.task)
        ):
            age, count = (0, None) if job.task == "fleeting" else RETENTION[job.status]
            retention_key = job.status, job.queue, job.task
            is_past_retention = job.finished_at + age <= self.now or newer_counts[
                retention_key
            ] >= (count or inf)
            newer_counts[retention_key] += 1
            is_kept = self._is_in_dedup_window(job) or self._is_needed_by_follower(job)
            if job.status == "succeeded" and age and count is None:
                is_kept = is_kept or self._is_needed_by_workflow(job, age)
            if is_past_retention and not is_kept and queue in (None, job.queue):
                removed[job.status] += 1
                if not dry_run:
                    self._delete(job)
        return dict(removed)

    @property
    def paused(self):
        return {queue for queue, end in self.pause_ends.items() if end > self.now}

    def pause(self, queue, seconds=inf, until=None):
        """Pause a queue or extend its pause, and return whether that changed anything."""
        return self._extend_pause(self.pause_ends, queue, seconds, until)

    def _extend_pause(self, ends, name, seconds, until):
        end = self.now + seconds if until is None else until
        if end <= max(self.now, ends.get(name, 0)):
            return False
        ends[name] = end
        return True

    def resume(self, queue):
        was_paused = queue in self.paused
        self.pause_ends.pop(queue, None)
        return was_paused

    # --- Pausing keys and tasks, and overriding their limits (concurrency.md). None of
    # this changes a job. Each call returns whether it has changed anything.

    @property
    def paused_keys(self):
        return {key for key, end in self.key_pause_ends.items() if end > self.now}

    def pause_key(self, key, seconds=inf, until=None):
        """Pause a task, or a concurrency key and all rates with that key."""
        self.changed_keys.add(key)
        return self._extend_pause(self.key_pause_ends, key, seconds, until)

    def resume_key(self, key):
        was_paused = key in self.paused_keys
        self.key_pause_ends.pop(key, None)
        return was_paused

    def override(self, key, limit, per=None):
        """Replace one limit of the key in all jobs, or limit a task's running jobs."""
        name = key, _choose_period(key, per)
        is_changed = self.overrides.get(name) != limit
        self.overrides[name] = limit
        self.changed_keys.add(key)
        return is_changed

    def reset(self, key, per=None):
        """End the key's overrides, or only the one with this period."""
        names = [name for name in self.overrides if name[0] == key]
        if names and per is not None:
            names = self.overrides.keys() & {(key, _choose_period(key, per))}
        for name in names:
            del self.overrides[name]
        return bool(names)

    def deploy(self, **limits):
        """Change the limits in the code. None removes one."""
        self.declared |= limits
        self.has_deployed = True

    def _follow_code(self):
        """Give each job that isn't running the limits of the code, apart from given ones."""
        for job in self.jobs.values() if self.has_deployed else ():
            own = [limit for limit in job.limits if limit.key != f"queue:{job.queue}"]
            if "concurrency" not in job.given:
                keys = _get_task_limits(self.declared, job.task, job.arg)
                own = [*keys, *(limit for limit in own if limit.per)]
            if job.status != "running":
                job.limits = _with_queue_limits(self.declared, own, job.queue)

    def _limits_in_force(self, job):
        """Return the job's limits with their overrides, and any override of its task."""
        limits = [
            limit._replace(
                limit=self.overrides.get((limit.key, limit.per), limit.limit)
            )
            for limit in job.limits
        ]
        if throttle := self.overrides.get((job.task_key, None)):
            limits.append(Limit(job.task_key, throttle))
        return limits

    def _is_paused_by_key(self, job):
        keys = {job.task_key, *(limit.key for limit in job.limits)}
        return bool(keys & self.paused_keys)

    # --- Job instance methods and status queries

    def job_cancel(self, job, terminate=False):
        return bool(self.cancel([job], terminate).keys() & {"cancelled", "requested"})

    def job_retry(self, job, keep_steps=True):
        if job not in self.retry([job], keep_steps, outdated=True).get("retried", ()):
            raise ExpectedError("RetryRefused")

    def job_resume(self, job, keep_steps=True):
        return (
            self.resume_jobs([job], keep_steps) if job in self.jobs else {"gone": {job}}
        )

    def job_wait(self, job):
        """Return the job's result or raise, like job.wait(timeout=0)."""
        [status] = self.wait([job]) or ["removed"]
        if status != "succeeded":
            raise ExpectedError(RESULT_ERRORS_BY_STATUS[status])
        if self.jobs[job].result is None:
            raise ExpectedError("ResultNotStored")
        return self.jobs[job].result

    def wait(self, jobs):
        """Return the number of jobs by status, like jobs.wait(timeout=0)."""
        selected = self._get_jobs(jobs)
        unfinished = [job for job in selected if job.status in UNFINISHED_STATUSES]
        # The real wait() polls only the newest unfinished job.
        if unfinished and self._has_expired(unfinished[-1]):
            self._cancel_expired(unfinished)
        if any(job.status in UNFINISHED_STATUSES for job in selected):
            raise ExpectedError(
                "WaitInTransaction" if self.in_transaction else "WaitTimeout"
            )
        return dict(Counter(job.status for job in selected))

    def why(self, job):
        """Return the kinds of the causes that job.why() reports (troubleshooting.md).

        "terminate" stands for that datum of the cause "cancel_requested". The model
        assumes that a live worker serves every queue.
        """
        job = self.jobs.get(job)
        if job is None or job.status not in UNFINISHED_STATUSES:
            return {job.status if job else "gone"}
        if job.status == "running":
            lease_has_expired = job.lease_ends <= self.now
            return self._long_work_causes(job) | _truthy_names(
                running=not lease_has_expired,
                lease_past=lease_has_expired,
                cancel_requested=job.cancel_requested,
                terminate=job.must_terminate,
                superseded=job.superseded_by is not None,
                time_limit=job.timeout and not lease_has_expired,
            )
        if self._get_start_deadline(job) <= self.now:
            return {"expired"}
        causes = self._blocking_causes(job)
        if not causes and job.share:
            causes = {"takes_turns"}
        elif not causes:
            ready = self._ready_jobs([job.queue], job.suspect)
            causes = {"next" if ready[0] is job else "behind"}
        if job.run_at in self._unfinished_waits(job).values():
            causes.discard("due_later")  # The wait explains the due time.
        causes |= self._long_work_causes(job)
        can_expire = self._get_start_deadline(job) < inf
        return causes | _truthy_names(runs_alone=job.suspect, expires=can_expire)

    def _long_work_causes(self, job):
        waits = self._unfinished_waits(job) if job.status == "pending" else {}
        return _truthy_names(
            sleeping=any(kind == "sleep" for kind, _ in waits),
            awaits_signal=any(kind == "signal" for kind, _ in waits),
            in_loop=any(done < LOOP_LENGTH for done in job.loops.values()),
            signal_stored=_unreceived_signals(job),
        )

    def _blocking_causes(self, job):
        """Return the kinds of the causes that prevent workers from claiming a pending job."""
        is_due = job.run_at <= self.now
        is_waiting = job.awaits_jobs or job.after_group is not None
        full_limits = self._full_limits(job) if is_due and not is_waiting else []
        return _truthy_names(
            due_later=not is_due and not job.awaits_retry,
            retry_later=not is_due and job.awaits_retry,
            queue_paused=job.queue in self.paused,
            key_paused=self._is_paused_by_key(job),
            awaits_jobs=job.awaits_jobs,
            awaits_group=job.after_group,
            blocked=any(limit.per is None for limit in full_limits),
            rate_limited=any(limit.per for limit in full_limits),
        )

    # --- Claiming (workers.md, concurrency.md)

    def claim(self, token, queues, limit=1, alone=False, started=None):
        """Recover jobs with expired leases, cancel expired jobs, then claim ready jobs.

        Return the set of new runs, each as (job name, claim count).

        - `queues` is in the worker's order of preference.
        - If `alone` is True, claim only suspects (jobs that must run in a process of
          their own after a crash). Otherwise claim only the other jobs.
        - `started` is the set of runs that the real queue started. Where the
          documentation allows several results, the model makes the same choice.
        """
        for job in list(self.jobs.values()):
            is_lost = job.status == "running" and job.lease_ends <= self.now
            if is_lost and job.queue in queues:
                self._recover_from_lost_worker(job, alone=job.suspect)
        self._cancel_expired(self.jobs.values())
        self._follow_code()
        runs, chosen = set(), self._get_jobs({name for name, _ in started or ()})
        ready = self._ready_jobs(queues, alone)
        unclaimed = [
            job
            for job in ready
            if started and job not in chosen
            if not job.limits and job.task_key not in self.changed_keys
        ]
        ordered = self._put_smaller_limits_first(ready, chosen, limit)
        if self.has_deployed:
            # A job can be overtaken until workers have updated its limits.
            ordered = self._find_order(chosen) + [j for j in ready if j not in chosen]
            ordered = [job for job in ordered if job in ready]
        for job in ordered:
            if len(runs) == limit or self._full_limits(job):
                continue
            if any(_must_wait_for_turn(job, other) for other in unclaimed):
                continue
            # A suspect's row lacks a deploy's new key until a worker tries to start it.
            may_pass_suspects = alone or (self.has_deployed and job in chosen)
            if not may_pass_suspects and self._must_yield_to_suspects(job):
                continue
            if self._must_leave_room(job):
                continue
            if (
                started is None
                or job in chosen
                or not (
                    self._may_skip(job, chosen, limit)
                    or self._may_yield(job, queues)
                    or self._may_leave_room(job)
                )
            ):
                runs.add(self._start_run(job, token))
        return runs

    def _must_yield_to_suspects(self, job):
        """Return whether an earlier suspect of the job's queue gets the only slot of its key."""
        return any(
            self._limits_in_force(other) == [Limit(other.concurrency_key, 1)]
            and Limit(other.concurrency_key, 1) in self._limits_in_force(job)
            and other.task_key not in self.changed_keys
            and other.claim_order[:2] < job.claim_order[:2]
            and not _may_pass_by_turn(job, other)
            for other in self._ready_jobs([job.queue], alone=True)
        )

    def _rivals_with_a_cost(self, job):
        """Return the other due jobs that have a cost in one of the job's rates."""
        rates = {(limit.key, limit.per) for limit in job.limits}
        return [
            other
            for other in self.jobs.values()
            if other.status == "pending"
            and other.run_at <= self.now
            and other is not job
            if any(o.cost > 1 and (o.key, o.per) in rates for o in other.limits)
        ]

    def _must_leave_room(self, job):
        """Return whether an earlier job of the queue waits only for room for its cost."""
        return any(
            (other.queue, other.suspect) == (job.queue, job.suspect)
            and (other.claim_order, other.name) < (job.claim_order, job.name)
            and len(other.limits) == 1
            and other.task_key not in self.changed_keys
            and self._blocking_causes(other) == {"rate_limited"}
            and not (self._has_expired(other) or other.turn or job.turn)
            for other in self._rivals_with_a_cost(job)
        )

    def _may_leave_room(self, job):
        """Return whether a job of another queue has waited long enough to reserve its cost."""
        return any(
            limit.cost > 1 and other.run_at + limit.per <= self.now
            for other in self._rivals_with_a_cost(job)
            if other.queue != job.queue and not self._is_paused_by_key(other)
            for limit in other.limits
        )

    def _may_have_multiple_limits(self, job):
        """Return whether the job has a rate or several limits, if its task counts as one."""
        has_task_limit = job.task_key in self.changed_keys
        return job.has_rate_or_multiple_limits or bool(job.limits and has_task_limit)

    def _limit_names(self, job):
        """Return the (key, period) of each limit for which the job may have to take turns."""
        return {(limit.key, limit.per) for limit in self._limits_in_force(job)}

    def _may_yield(self, job, queues):
        """Return whether an earlier job may have kept its turn for one of the job's limits."""
        names = self._limit_names

        def may_yield_to_suspect(other):
            return not other.suspect and any(
                names(suspect) & names(other)
                and suspect.claim_order < other.claim_order
                for suspect in self._ready_jobs([other.queue], alone=True)
            )

        def may_keep_turn(other):
            causes = self._blocking_causes(other)
            # A recovered job keeps its turn until a claim has found it held back.
            if other.recoveries and causes <= {"blocked", "rate_limited", "key_paused"}:
                return True
            if not self._may_have_multiple_limits(other):
                return False
            if not causes:
                return job.suspect or may_yield_to_suspect(other)
            # No slot is kept for a job that waits only for a rate.
            shares_rate = any(per for _, per in names(other) & names(job))
            return causes <= {"blocked", "rate_limited"} and (
                "blocked" in causes or shares_rate
            )

        return any(
            names(other) & names(job) and may_keep_turn(other)
            for other in self.jobs.values()
            if other.status == "pending" and other is not job
            if other.queue in queues[: queues.index(job.queue) + 1]
            if other.claim_order[:2] <= job.claim_order[:2]
            or _may_pass_by_turn(other, job)
        )

    def _find_order(self, chosen):
        """Return the jobs in an order that starts the smaller limits of each key first."""
        ordered, left = [], [*chosen]
        while left:
            limits = [*map(self._limits_in_force, left)]
            ranks = [sum(_has_smaller_limit(b, a) for b in limits) for a in limits]
            ordered.append(left.pop(ranks.index(min(ranks))))
        return ordered

    def _put_smaller_limits_first(self, ready, chosen, limit):
        """Return `ready`, with each chosen job ahead of those that it may have overtaken.

        That matters if two jobs have different limits for one key, since both can start
        only if the smaller limit goes first.
        """
        ordered = []
        for job in ready:
            overtaken = (
                index
                for index, other in enumerate(ordered)
                if job in chosen and other in chosen
                if _has_smaller_limit(*map(self._limits_in_force, (job, other)))
                if self._may_skip(other, [job], limit)
            )
            ordered.insert(next(overtaken, len(ordered)), job)
        return ordered

    def _may_skip(self, job, chosen, limit):
        """Return whether a claim of the `chosen` jobs may skip `job`, although `job`
        could start.
        """

        def shared_limits(limits):
            return {(o.key, o.per) for o in limits} & self._limit_names(job)

        for other in chosen:
            are_rivals = shared_limits(self._limits_in_force(other))
            # Jobs that share a limit are ordered only within the same queue.
            if other.queue != job.queue and are_rivals:
                return True
            # Jobs with a rate or with several limits are claimed separately from all
            # other jobs, so the two categories may overtake each other.
            is_competing = len(chosen) == limit or self._limits_in_force(job)
            is_other_category = (
                other.has_rate_or_multiple_limits != job.has_rate_or_multiple_limits
            )
            # A claim starts with the category that has the longest-waiting job, even if
            # a full limit or a pause blocks that job.
            has_older = any(
                candidate.has_rate_or_multiple_limits
                == other.has_rate_or_multiple_limits
                and (candidate.run_at < job.run_at or candidate.turn)
                for candidate in self.jobs.values()
                if candidate.status == "pending"
                if self._full_limits(candidate) or self._is_paused_by_key(candidate)
                if (candidate.queue, candidate.priority)
                == (other.queue, other.priority)
            )
            may_overtake = is_other_category and (limit > 1 or has_older)
            if is_competing and may_overtake and other.priority == job.priority:
                return True
            takes_place = len(chosen) == limit or are_rivals
            if takes_place and _may_pass_by_turn(other, job):
                return True
            # A job that was cancelled in a waiting line delays the jobs behind it by one
            # claim, in which a later job may take another of their limits, or their place
            # in the claim. The model doesn't know the lines, so it allows that while the
            # cancelled job exists. A job that shares only that line's limit stays behind.
            same_line = are_rivals if len(are_rivals) == 1 else set()
            if takes_place and any(
                (candidate.status == "cancelled" or candidate.cancelled_order)
                and candidate.queue == job.queue
                and (candidate.cancelled_order or candidate.claim_order, candidate.name)
                < (job.claim_order, job.name)
                and self._may_have_multiple_limits(candidate)
                and shared_limits(candidate.limits) - same_line
                for candidate in self.jobs.values()
            ):
                return True
            # A task's key may have moved either job into the other category.
            if (
                takes_place
                and other.priority == job.priority
                and any(
                    self._may_have_multiple_limits(j) != j.has_rate_or_multiple_limits
                    for j in (job, other)
                )
            ):
                return True
        # The job may have to wait behind an earlier job with the same key, if that job
        # is blocked by a smaller limit or needs another process (only one of the two is
        # a suspect).
        jobs = sorted(self.jobs.values(), key=lambda candidate: candidate.claim_order)
        earlier = jobs[: jobs.index(job)]
        earlier += [other for other in jobs if _may_pass_by_turn(other, job)]
        return any(
            # A paused job holds up no rate. It may learn of its pause only once it gets a slot.
            not (per and self._is_paused_by_key(candidate))
            for candidate in earlier
            if candidate.status == "pending" and candidate.queue == job.queue
            for _, per in shared_limits(
                self._full_limits(candidate)
                if candidate.suspect == job.suspect
                else self._limits_in_force(candidate)
            )
        )

    def claim_job(self, token, job, started=True):
        """Claim a specific job, even if it isn't due or is paused. Overrides apply.

        Return the new run, or None if the job can't start. `started` is as for claim().
        """
        job = self.jobs.get(job)
        if job is None or job.status != "pending" or self._has_expired(job):
            return None
        if job.awaits_jobs or job.after_group or self._full_limits(job):
            return None
        if not started and self._may_count_earlier_runs(job):
            return None
        return self._start_run(job, token)

    def _ready_jobs(self, queues, alone):
        """Return the jobs that are waiting only for a worker, in claim order."""
        ready = [
            job
            for job in self.jobs.values()
            if job.status == "pending" and job.queue in queues and job.suspect == alone
            if not self._has_expired(job) and not self._blocking_causes(job)
        ]
        return sorted(ready, key=lambda job: (queues.index(job.queue), job.claim_order))

    def _full_limits(self, job):
        """Return the job's concurrency and rate limits that have no capacity left.

        A job that costs more than an override starts once the rate's window is empty.
        """

        def used(key, per):
            if per:
                return sum(
                    usage.cost
                    for usage in self.rate_usage
                    if (usage.key, usage.per) == (key, per)
                    and usage.time + per > self.now
                )
            holders = self._slot_holders()
            if key == job.task_key:
                return sum(j.task == job.task for j in holders)
            return sum((o.key, o.per) == (key, None) for j in holders for o in j.limits)

        return [
            limit
            for limit in self._limits_in_force(job)
            if used(limit.key, limit.per) > max(limit.limit - limit.cost, 0)
        ]

    def _slot_holders(self):
        running = (job for job in self.jobs.values() if job.status == "running")
        return [job for job in running if job.lease_ends > self.now]

    def _start_run(self, job, token):
        """Mark the job as running under a new lease, and return the run as (name, claim count)."""
        job.status, job.token, job.claims = "running", token, job.claims + 1
        job.claimed_at, job.lease_ends = self.now, self.now + LEASE
        job.is_first_run, job.has_started = not job.has_started, True
        job.awaits_retry = False
        self.run_expiries[job.name, job.claims] = job.expires_at or inf
        if not job.attempts:  # The job has started over.
            self.retry_runs.discard((job.name, job.claims))
        self.rate_usage += [
            Usage((job.name, job.claims), limit.key, limit.per, self.now, limit.cost)
            for limit in job.limits
            if limit.per
        ]
        self.runs[job.name, job.claims] = token
        if not job.may_be_repeated:
            self.refused_runs.add((job.name, job.claims))
        return job.name, job.claims

    # --- Fair shares (shares.md)

    def give_turns(self):
        """Put the due jobs that have a share in a fair order, as a worker's sweep does.

        Only the order of claims changes. A round has as many turns of each share as its
        weight. The order within a round is unspecified, so the model only bounds it: see
        _may_pass_by_turn() and _must_wait_for_turn().
        """
        self.sweeps += 1
        due = [
            job
            for job in self.jobs.values()
            if job.status == "pending" and job.run_at <= self.now
            if not (job.awaits_jobs or job.after_group or job.suspect)
        ]
        # Beside jobs without a share or with limits, fairness takes several sweeps.
        mixed_lanes = {
            job.lane
            for job in due
            if job.limits or job.task_key in self.changed_keys or not job.share
        }
        rounds = Counter()
        for job in sorted(due, key=lambda job: job.run_at):
            if any(_is_pinned_behind(job, other) for other in due):
                job.turn = None
            elif job.share:
                job.turn = Turn(self.sweeps, rounds[job.lane, job.share])
            if job.lane not in mixed_lanes:
                rounds[job.lane, job.share] += Fraction(1, job.share_weight)

    # --- Running jobs. A `run` is (job name, claim count). A run can only write to its
    # job while it holds the lease.

    def _get_leased_job(self, run):
        """Return the run's job if the run still holds its lease, otherwise None.

        The lease counts as lost during its last SAFETY_BUFFER seconds.
        """
        job = self.jobs.get(run[0])
        if job and job.status == "running" and job.claims == run[1]:
            return job if job.lease_ends - SAFETY_BUFFER > self.now else None
        return None

    def _get_leased_job_or_abort(self, run):
        if not (job := self._get_leased_job(run)):
            raise ExpectedError("JobRunAborted")
        return job

    def may_call_task(self, run):
        """Return whether the worker calls the task, instead of failing the job."""
        if run in self.retry_runs and self.run_expiries[run] <= self.now:
            return False
        return run not in self.refused_runs

    def renew(self, token):
        """Extend the leases of the jobs claimed with this token, unless they are already lost."""

        def renew(job):
            if not self._get_leased_job((job.name, job.claims)):
                return "lost"
            job.lease_ends = self.now + LEASE
            return "renewed"

        return _group_by_result(
            [job for job in self.jobs.values() if job.token == token], renew
        )

    def cancel_requested(self, token):
        jobs = self.jobs.values()
        return {job.name for job in jobs if job.token == token and job.cancel_requested}

    def progress(self, run, value):
        if job := self._get_leased_job(run):
            job.progress = value
        return job is not None

    def set_cost(self, run, key, cost):
        """Correct what the run has used of its rates with this key.

        An excess counts from now on. A refund is taken from the run's newest usage first.
        """
        usages = [u for u in self.rate_usage if (u.run, u.key) == (run, key)]
        for per in {usage.per for usage in usages}:
            remaining = cost
            for usage in usages:
                if usage.per == per:
                    usage.cost = min(usage.cost, remaining)
                    remaining -= usage.cost
            if remaining:
                self.rate_usage.append(Usage(run, key, per, self.now, remaining))

    def record_step(self, run, step):
        job = self._get_leased_job_or_abort(run)
        if step not in job.steps:  # Recording a step twice has no effect.
            job.steps.add(step)
            _reset_crash_tracking(job)

    def settle(self, outcomes):
        """Record how runs ended, and return "written" or "lost" (lease lost) for each.

        Each item of `outcomes` is (run, name of the Outcome class, value). The name
        "Suspended" stands for the outcome of a run in `suspended_runs`.
        """
        unfinished = [job for job in self.jobs.values() if job.status == "running"]
        results = [self._settle(*outcome) for outcome in outcomes]
        self._unblock_followers(
            [job for job in unfinished if job.status == "succeeded"]
        )
        return results

    def _unblock_followers(self, succeeded):
        """Unblock the followers of jobs that have just succeeded, in the same transaction.

        Followers of a group, of a job whose retention is 0, or of one whose result couldn't
        be stored, wait for check_followers().
        """
        deferred = {
            job.name
            for job in succeeded
            if job.task == "fleeting" or job.result is None
        }
        names = {job.name for job in succeeded} - deferred
        for job in self.jobs.values():
            if names.intersection(job.after) and all(
                name in self.jobs
                and name not in deferred
                and self.jobs[name].status == "succeeded"
                for name in job.after
            ):
                job.awaits_jobs = False

    def _settle(self, run, outcome, value):
        del self.runs[run]
        if not (job := self._get_leased_job(run)):
            return "lost"
        if outcome == "Suspended":
            outcome, value = self._get_suspension_outcome(job, self.suspended_runs[run])
        if outcome == "RetryLater" and self.run_expiries[run] <= self.now + value:
            outcome = "Failed"
        if outcome == "RetryLater" and self.run_expiries[run] < inf:
            self.retry_runs.add((job.name, job.claims + 1))
        job.attempts += outcome in ("Succeeded", "Failed", "RetryLater")
        job.errors += outcome in ("Failed", "RetryLater")
        if outcome == "Succeeded":
            job.result = value
        if outcome in ("RetryLater", "Snoozed"):
            _reset_crash_tracking(job)
            job.awaits_retry, job.redelivered = outcome == "RetryLater", None
        if outcome == "Released" and value in ("stopped", "lost"):
            job.redelivered = True
        if outcome == "Released" and value == "between items":
            job.redelivered = bool(job.redelivered)
        if outcome == "Released" and value == "unstarted":
            job.has_started = not job.is_first_run
        if outcome == "Released" and value == "lost":
            _count_recovery(job)
        status = {
            "Succeeded": "succeeded",
            "Failed": "failed",
            "Cancelled": "cancelled",
        }
        delay = value if outcome in ("RetryLater", "Snoozed") else None
        self._end_run(job, status.get(outcome, "pending"), delay)
        if job.task == "fleeting" and job.status not in UNFINISHED_STATUSES:
            self._apply_zero_retention(job)
        return "written"

    def _apply_zero_retention(self, job):
        """Delete a finished job whose retention is 0, except in the cases listed in
        retention.md.
        """
        is_linked = job.after or any(
            _follows(other, job) for other in self.jobs.values()
        )
        is_kept = (
            job.dedup_id if self.vendor == "mysql" else self._is_in_dedup_window(job)
        )
        if not is_linked and not is_kept:
            self._delete(job)

    def release(self, token, how, jobs=None):
        """Release the jobs claimed with this token, or only `jobs`, and return their names.

        `how` is the reason: "unstarted" (the task never started), "stopped" (the worker
        shut down), "terminated" (the process was stopped to end these runs), "neighbour
        terminated" (to end another run), "died" (it crashed) or "died alone" (it crashed
        while running only this job).
        """
        runs = [run for run, run_token in self.runs.items() if run_token == token]
        runs = [run for run in runs if jobs is None or run[0] in jobs]
        jobs = [job for run in runs if (job := self._get_leased_job(run))]
        for run in runs:
            del self.runs[run]
        for job in jobs:
            if how == "unstarted":
                job.has_started = not job.is_first_run
            else:
                job.redelivered = True
            if how.startswith("died"):
                self._recover_from_lost_worker(job, alone=how == "died alone")
            else:
                self._end_run(job, "pending")
        return {job.name for job in jobs}

    def _recover_from_lost_worker(self, job, alone):
        """Record that the job's worker was lost, and end its run."""
        job.errors += 1
        _count_recovery(job)
        job.lost_alone += alone
        job.redelivered = True
        self._end_run(job, "pending")

    def _end_run(self, job, status, delay=None):
        """End the job's current run and move the job to `status`.

        A request to rerun, cancel or supersede the job can override that status.
        """
        job.token = job.lease_ends = None
        job.must_terminate = False
        continues = status == "pending" and job.has_records and not job.cancel_requested
        if job.rerun and not continues:
            self._restart(job, keep_steps=False)
        elif (job.cancel_requested and status != "succeeded") or (
            job.superseded_by is not None and status == "pending"
        ):
            self._finish(job, "cancelled")
        elif status != "pending":
            self._finish(job, status)
        else:
            job.status = "pending"
            if delay is not None:
                job.run_at, job.turn = self.now + delay, None

    # --- Loops, sleeps and signals (steps.md). A run that is "suspended" keeps its
    # lease until it is settled.

    def context_each(self, run, name, count=LOOP_LENGTH, then="shutdown"):
        """Continue a loop, and return the items that this call finishes.

        After `count` items, `then` interrupts the loop: the worker's "shutdown", or an
        "error" or a "kill" during the next item.
        """
        job = self._get_leased_job_or_abort(run)
        start = job.loops.get(name, 0)
        end = stored = min(start + count, LOOP_LENGTH)
        if end < LOOP_LENGTH and then == "kill":
            stored -= count % LOOP_BATCH_SIZE  # The unfinished batch will be repeated.
        if end < LOOP_LENGTH and then == "shutdown":
            self.suspended_runs[run] = None
        if stored != job.loops.get(name):
            job.loops[name] = stored
            job.progress = {"done": stored, "total": LOOP_LENGTH, "text": name}
            _reset_crash_tracking(job)
        return list(range(start, end))

    def context_sleep(self, run, name, seconds=None, until=None):
        """Return "passed" if the sleep is over, and otherwise "suspended"."""
        is_over = self._pass_or_suspend(run, ("sleep", name), seconds, until)
        return "passed" if is_over else "suspended"

    def context_wait_for(self, run, name, seconds=None, until=None):
        """Return the signal's value, "timed out" or "suspended"."""
        if not self._pass_or_suspend(run, ("signal", name), seconds, until):
            return "suspended"
        return self.jobs[run[0]].signals.get(name, "timed out")

    def _pass_or_suspend(self, run, wait, seconds, until):
        """Return whether the wait is over. The first run to reach it sets its wake time."""
        job = self._get_leased_job_or_abort(run)
        if wait in job.passed_waits:
            return True
        if wait not in job.open_waits:
            job.open_waits[wait] = self.now + seconds if until is None else until
            _reset_crash_tracking(job)
        if wait in self._unfinished_waits(job):
            self.suspended_runs[run] = wait
            return False
        del job.open_waits[wait]
        job.passed_waits.add(wait)
        _reset_crash_tracking(job)
        return True

    def _unfinished_waits(self, job):
        """Return the open waits that a run couldn't get past now, with their wake times."""
        return {
            wait: wake_at
            for wait, wake_at in job.open_waits.items()
            if wake_at > self.now and not _has_signal(job, wait)
        }

    def _get_suspension_outcome(self, job, wait):
        if wait is None:
            return "Released", "between items"
        if _has_signal(job, wait):  # The signal came just as the job went to sleep.
            return "Snoozed", 0
        return "Snoozed", job.open_waits[wait] - self.now

    def job_signal(self, job, name, value=None):
        """Send a signal, and return False if the job already has one of this name.

        A signal that comes after the timeout still counts, until a run has timed out.
        After that, it is refused.
        """
        job, wait = self.jobs.get(job), ("signal", name)
        if job and name in job.signals:
            return False
        will_run = (
            job and job.status in UNFINISHED_STATUSES and not self._has_expired(job)
        )
        if not will_run or wait in job.passed_waits:
            raise ExpectedError("SignalRefused")
        job.signals[name] = value
        if job.status == "pending" and wait in job.open_waits:
            job.run_at = min(job.run_at, self.now)
        return True

    # --- Followers and groups (workflows.md)

    def check_followers(self):
        """Unblock or cancel the followers (jobs that wait for other jobs) whose wait is over.

        In the real queue, workers and callers do this automatically.
        """
        while any([self._check_follower(job) for job in self.jobs.values()]):  # noqa: C419
            pass

    def _check_follower(self, job):
        """Unblock or cancel the job if its wait is over.

        Return True if the job was cancelled, because that may affect its own followers.
        """
        if job.after_group:
            members = [
                member
                for member in self.jobs.values()
                if job.after_group in (member.group, *member.skipped_in)
            ]
            if not any(member.status in UNFINISHED_STATUSES for member in members):
                job.after_group = None
        if job.awaits_jobs and self._get_verdict(job) != "wait":
            self._follow_holders(job, self.jobs.values())
            verdict = self._get_verdict(job)
            if verdict == "cancel":
                self._finish(job, "cancelled")
                job.cancelled_for_predecessor = True
                return True
            job.awaits_jobs = verdict == "wait"
        return False

    def _get_verdict(self, job):
        """Return whether a follower has to "wait", or may "start", or whether to "cancel" it."""
        statuses = {status for _, status in self._predecessor_statuses(job)}
        # A follower that has already run once ignores deleted predecessors.
        if job.claims:
            statuses.discard("removed")
        if statuses & {"failed", "cancelled", "removed"} and not job.even_if_failed:
            return "cancel"
        return "wait" if statuses & set(UNFINISHED_STATUSES) else "start"

    def _follow_holders(self, job, others):
        """Make the job follow those of `others` that do the work of its groups' skipped members."""
        job.after += [
            other.name
            for other in others
            if other.skipped_in & {*job.after}
            and other.name not in (job.name, *job.after)
        ]

    def _predecessor_statuses(self, job):
        """Return (name, status) for each predecessor of the job.

        The order is that of `job.after`, with the members of a group sorted oldest
        first.
        """
        predecessors = []
        for name_or_group in job.after:
            members = [
                name
                for name, other in self.jobs.items()
                if other.group == name_or_group
                or (name_or_group in other.skipped_in and name in job.after)
            ]
            for name in members if isinstance(name_or_group, str) else [name_or_group]:
                pair = name, self.jobs[name].status if name in self.jobs else "removed"
                predecessors += [] if pair in predecessors else [pair]
            predecessors += [(None, "removed")] * job.removed_members.count(
                name_or_group
            )
        return predecessors

    def predecessors(self, run):
        """Return (name, status, result) for each predecessor, like context.predecessors()."""
        job, results = self.jobs[run[0]], []
        for name, status in self._predecessor_statuses(job):
            other = self.jobs.get(name)
            if status in UNFINISHED_STATUSES:
                if name not in job.after and other.round + other.continuations == 1:
                    # This job joined the group after the follower was unblocked.
                    continue
                raise ExpectedError("Snooze")
            if status != "succeeded" and not job.even_if_failed:
                raise ExpectedError(RESULT_ERRORS_BY_STATUS[status])
            results.append((name, status, other and other.result))
        # The driver reads every result, once the call has returned.
        if any(item[1:] == ("succeeded", None) for item in results):
            raise ExpectedError("ResultNotStored")
        return results

    def _is_needed_by_follower(self, job):
        """Return whether a finished job must be kept because a follower of it is unfinished."""
        followers = [other for other in self.jobs.values() if _follows(other, job)]
        is_finished = job.status not in UNFINISHED_STATUSES
        return is_finished and any(
            other.status in UNFINISHED_STATUSES for other in followers
        )

    def _is_needed_by_workflow(self, job, age):
        """Return whether a succeeded job outlives its retention for a follower or its group."""
        others = self.jobs.values()
        if any(
            _follows(other, job) or other.after_group == (job.group or "")
            for other in others
            if other.status != "succeeded"
        ):
            return True
        members = [other for other in others if other.group == (job.group or "")]
        is_reused = any(other.created_at > job.finished_at + age for other in members)
        return not is_reused and any(
            other.status != "succeeded" or other.finished_at + age > self.now
            for other in members
        )

    # --- Helpers shared by the operations

    def _get_jobs(self, names):
        return [job for name, job in self.jobs.items() if name in names]

    def _delete(self, job, record_removal=True):
        """Delete the job.

        If `record_removal` is True, followers of the job's group see it as a "removed"
        predecessor.
        """
        del self.jobs[job.name]
        for follower in self.jobs.values():
            if record_removal and job.group in follower.after:
                follower.removed_members.append(job.group)

    def _is_in_dedup_window(self, job):
        return bool(job.dedup_id and job.dedup_until and job.dedup_until > self.now)

    def _expires_before(self, job, time):
        """Return whether the job expires at or before `time`. A started job never expires."""
        return (
            not job.has_started
            and job.expires_at is not None
            and job.expires_at <= time
        )

    def _get_start_deadline(self, job):
        """Return a pending job's expiry if its next run is the first or a retry, else inf."""
        is_retry = job.attempts and (job.name, job.claims + 1) in self.retry_runs
        return (job.expires_at or inf) if is_retry or not job.has_started else inf

    def _has_expired(self, job):
        is_finished = job.finished_at is not None
        return self._expires_before(job, job.finished_at if is_finished else self.now)

    def _cancel_expired(self, jobs):
        """Cancel the pending jobs in `jobs` that have expired, and return `jobs` unfiltered."""
        for job in jobs:
            if job.status == "pending" and self._has_expired(job):
                self._finish(job, "cancelled")
        return jobs

    def _finish(self, job, status):
        job.status, job.finished_at = status, self.now
        job.withdraw_rerun()
        job.awaits_jobs, job.after_group = False, None

    def _restart(self, job, keep_steps):
        """Make the job pending again with a fresh set of attempts, for a retry or a rerun."""
        job.arg = job.arg if job.next_arg is None else job.next_arg
        run_at = max(self.now, job.next_run_at or self.now)
        if keep_steps:
            self._continue_round(job)
        else:
            self._reset_round(job)
        job.status, job.run_at, job.turn = "pending", run_at, None
        job.finished_at = job.expires_at = job.superseded_by = None
        job.cancel_requested = False
        job.cancelled_for_predecessor = job.cancelled_for_newer = False

    def _continue_round(self, job):
        """Reset the attempts. Timeouts stand, because the model's tasks move past them."""
        job.continuations += 1
        job.attempts, job.redelivered, job.awaits_retry = 0, None, False
        _reset_crash_tracking(job)

    def _reset_round(self, job):
        job.round, job.attempts, job.steps = job.round + 1, 0, set()
        # A signal that no run has received is kept for the new round.
        job.signals = _unreceived_signals(job)
        job.loops, job.open_waits, job.passed_waits = {}, {}, set()
        job.result = job.progress = job.redelivered = None
        job.awaits_retry = False
        job.withdraw_rerun()
        _reset_crash_tracking(job)


def fill_placeholder(key, arg):
    """Return the key for a whole number. Unlike a function, a placeholder writes 2.0 as 2."""
    return key.format(int(arg))


def _count_recovery(job):
    job.recoveries += 1
    job.suspect |= job.recoveries >= QUEUE_ISOLATE_AFTER.get(job.queue, 1)


def _reset_crash_tracking(job):
    job.recoveries, job.lost_alone, job.suspect = 0, 0, False


def _unreceived_signals(job):
    return {
        name: value
        for name, value in job.signals.items()
        if ("signal", name) not in job.passed_waits
    }


def _choose_period(key, per):
    """Return the period of the key's limit that `per` names. 0 names the concurrency key."""
    periods = [p for p in KEY_PERIODS.get(key, [None]) if per in (None, p or 0)]
    if len(periods) != 1:
        raise ExpectedError("ValueError")
    return periods[0]


def _has_smaller_limit(limits, others):
    return any(
        (a.key, a.per) == (b.key, b.per) and a.limit < b.limit
        for a in limits
        for b in others
    )


def _is_pinned_behind(job, other):
    """Return whether `other` is an earlier job without a share, with a common key of limit 1."""
    is_earlier = other.name < job.name and other.claim_order < job.claim_order
    return (
        is_earlier
        and (other.share, other.lane) == (None, job.lane)
        and any(o.limit == 1 and not o.per and o in other.limits for o in job.limits)
    )


def _may_pass_by_turn(job, other):
    """Return whether the job's turn may put it ahead of `other`, which was due first."""
    if job.turn is None or job.lane != other.lane:
        return False
    # The jobs of a share stay in order, unless different limits may hold them back.
    are_alike = (job.share, job.limits) == (other.share, other.limits)
    return not (are_alike and other.turn and other.turn.sweep == job.turn.sweep)


def _must_wait_for_turn(job, other):
    """Return whether the job's turn comes after that of `other`, whichever was due first."""
    return (
        job.turn
        and other.turn
        and (job.lane, job.turn.sweep) == (other.lane, other.turn.sweep)
        and job.turn.rounds > other.turn.rounds + MAX_LEAD
    )


def _has_signal(job, wait):
    kind, name = wait
    return kind == "signal" and name in job.signals


def _get_awaited(jobs):
    """Return the job names and group labels that these jobs are still waiting for."""
    pending = [job for job in jobs if job.status == "pending"]
    awaited = {item for job in pending if job.awaits_jobs for item in job.after}
    return awaited | {job.after_group for job in pending if job.after_group}


def _follows(follower, job):
    """Return whether `follower` waits for `job`, either directly or through its group."""
    return job.name in follower.after or job.group in follower.after


def _waits_for(job, other):
    """Return whether the job was dispatched to start after `other`, also by `after_group`."""
    return _follows(job, other) or job.awaited_group == (other.group or "")


def _with_queue_limits(code, limits, queue):
    """Return `limits` plus the queue's limits, with the concurrency limits first."""
    if limit := code.get(queue):
        per = QUEUE_RATE_PERIOD if queue == "metered" else None
        limits = [*limits, Limit(f"queue:{queue}", limit, per)]
    return sorted(limits, key=lambda limit: bool(limit.per))


def _get_task_limits(code, task, arg):
    limit = code.get(task)
    return (
        [Limit(fill_placeholder(DERIVED_CONCURRENCY_KEY, arg), limit)] if limit else []
    )


def _get_given_options(concurrency, rate):
    options = {"concurrency": concurrency, "rate": rate}
    return {name for name, value in options.items() if value is not None}


def _update_limits(code, job, keeps_others):
    """Give a job the limits of its task and queue."""
    declared = _get_task_limits(code, job.task, job.arg)
    if not keeps_others:
        job.limits, job.given = _with_queue_limits(code, declared, job.queue), set()
    elif not set(declared) <= set(job.limits):
        has_own_key = job.concurrency_key not in (None, f"queue:{job.queue}")
        job.limits[has_own_key:has_own_key] = declared


def _replace_limits(code, job, concurrency, rate):
    """Give a job these limits as a dispatch would. None keeps the limits of that kind."""
    given = [Limit(*limit) for limit in (*(concurrency or ()), *(rate or ()))]
    job.given |= _get_given_options(concurrency, rate)
    dispatched = _with_queue_limits(code, given, job.queue)
    keys = job.limits if concurrency is None else dispatched
    rates = job.limits if rate is None else dispatched
    job.limits = [
        *(limit for limit in keys if not limit.per),
        *(limit for limit in rates if limit.per),
    ]


def _update_derived_keys(job, old_arg):
    """Recompute the dedup id and concurrency key that the task derived from `old_arg`."""
    if (job.dedup_id or job.released_dedup_id) == DERIVED_DEDUP_ID.format(old_arg):
        job.dedup_id, job.dedup_hold = DERIVED_DEDUP_ID.format(job.arg), "finished"
        job.released_dedup_id = job.dedup_ttl = job.dedup_until = None
    old, new = (
        fill_placeholder(DERIVED_CONCURRENCY_KEY, old_arg),
        Limit(fill_placeholder(DERIVED_CONCURRENCY_KEY, job.arg), 1),
    )
    job.limits = [new if limit.key == old else limit for limit in job.limits]


def _group_by_result(jobs, operation):
    """Call `operation` on each job, and return the job names grouped by its result."""
    names_by_result = {}
    for job in jobs:
        match operation(job):
            case "conflicts", holder:
                names_by_result.setdefault("conflicts", {})[job.name] = holder
            case result:
                names_by_result.setdefault(result, set()).add(job.name)
    return names_by_result


def _add_omitted(result, names):
    """Add the omitted jobs to a retry's result, except those that it lists as followers."""
    omitted = names.difference(*result.values())
    if omitted:
        return result | {"omitted": omitted | result.get("omitted", set())}
    return result


def _truthy_names(**conditions):
    """Return the names of the keyword arguments whose values are truthy."""
    return {kind for kind, applies in conditions.items() if applies}
