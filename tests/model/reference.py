"""The reference model: the queue's documented behaviour, in plain Python.

Read it as the specification. It has no database, locks or processes, and imports nothing of the
package. test_machine.py makes the same calls to this model and to the real queue.

Calls are plain data: see call(). A job has a name, which its dispatch chooses, instead of an id.
Times are seconds from the start of the test, and pass only by sleep(). Every task takes one
argument. A verb that sorts jobs by what happened to them returns {what happened: names}.
"""

from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

# --- The project that is modelled. driver.py makes its settings and tasks from these.

LEASE, SAFETY_BUFFER, MAX_ERRORS = 1830, 600, 10
# By status: (age, count). The task "fleeting" has a retention of 0 instead.
RETENTION = {"succeeded": (630, None), "failed": (7230, 1), "cancelled": (3630, None)}
# The settings CONCURRENCY and RATE (limit, per) of queues.
QUEUE_CONCURRENCY = {"capped": 2}
QUEUE_RATE = {"metered": (2, 930)}
# The task "derived" makes its dedup id and its concurrency key of its argument.
DERIVED_ID, DERIVED_KEY = "id{}", "key{}"

UNFINISHED = ("pending", "running")
# By status, what asking for a job's result raises.
NO_RESULT = {
    "failed": "JobFailed",
    "cancelled": "JobWasCancelled",
    "removed": "JobGone",
}


class Call(NamedTuple):
    verb: str
    arguments: dict

    def __repr__(self):
        arguments = "".join(f", {k}={v!r}" for k, v in self.arguments.items())
        return f"call({self.verb!r}{arguments})"


def call(verb, **arguments):
    """Return a call of the method `verb` of Model, or of driver.Driver."""
    return Call(verb, arguments)


class Raises(Exception):
    """A call raises the exception of this name, and changes nothing."""


class Limit(NamedTuple):
    """A concurrency key, or with `per` a rate."""

    key: str
    limit: int
    per: int | None = None


@dataclass
class Job:
    name: int
    task: str
    arg: int
    queue: str
    priority: int
    run_at: int
    max_attempts: int
    group: str | None
    meta: dict
    timeout: int | None
    expires_at: int | None
    limits: list  # concurrency keys first

    status: str = "pending"
    round: int = 1
    attempts: int = 0
    claims: int = 0
    errors: int = 0
    result: object = None  # None if it could not be stored
    progress: object = None
    steps: set = field(default_factory=set)
    has_started: bool = False
    finished_at: int | None = None
    awaits_retry: bool = False

    # Deduplication
    dedup_id: str | None = None
    released_dedup_id: str | None = None
    dedup_ttl: int | None = None
    dedup_until: int | None = None
    dedup_hold: str = ""
    suppressed: int = 0

    # Waiting for other jobs. `after` has names of jobs (int) and labels of groups (str).
    after: list = field(default_factory=list)
    even_if_failed: bool = False
    removed_members: list = field(default_factory=list)  # the group of each
    awaits_jobs: bool = False
    after_group: str | None = None

    # The current run, and what was asked of the job during it
    token: int | None = None
    claimed_at: int | None = None
    lease_ends: int | None = None
    is_first_run: bool = False
    cancel_requested: bool = False
    rerun: bool = False
    next_arg: int | None = None
    superseded_by: int | None = None

    # Lost workers
    recoveries: int = 0
    lost_alone: int = 0
    suspect: bool = False

    @property
    def concurrency_key(self):
        return next((one.key for one in self.limits if one.per is None), None)

    @property
    def claim_order(self):
        # Ties go to the oldest job, which comes first in Model.jobs.
        return -self.priority, self.run_at, self.is_limited

    @property
    def is_limited(self):
        return len(self.limits) > 1 or any(one.per for one in self.limits)


class Model:
    """The whole queue. `vendor` is Django's name of the database."""

    def __init__(self, vendor="sqlite"):
        self.vendor = vendor
        self.now = 0
        self.jobs = {}  # by name, the oldest first
        self.paused = set()
        self.starts = []  # (rate's key, per, time) of each claim
        # The runs that workers have not ended, lost ones too: (name, claims) -> token.
        self.runs = {}
        self.in_transaction = False

    def apply(self, call):
        """Make a call. Return its answer, or ("raises", name of the exception)."""
        try:
            return getattr(self, call.verb)(**call.arguments)
        except Raises as error:
            return "raises", str(error)

    def sleep(self, seconds):
        self.now += seconds

    def atomic(self, calls, commit=True):
        """Make calls in a transaction or savepoint: they take effect in order, or not at all."""
        before, was_in_transaction = deepcopy(self.jobs), self.in_transaction
        paused, self.in_transaction = set(self.paused), True
        answers = [self.apply(one) for one in calls]
        self.in_transaction = was_in_transaction
        if not commit:
            self.jobs, self.paused = before, paused
        return answers

    # --- Dispatching (tasks.md, options.md, dedup.md)

    def dispatch(self, **spec):
        """Return the name of the new job or of the holder, and the outcome."""
        return self.dispatch_many([spec])[0]

    def dispatch_many(self, specs):
        """Dispatch the specs one by one, all or none. `after` may name an earlier spec."""
        self._check_workflow(specs)
        before, answers = deepcopy(self.jobs), {}
        try:
            for spec in specs:
                named = spec.get("after", [])
                after = [answers[one][0] if one in answers else one for one in named]
                answers[spec["name"]] = self._dispatch(**{**spec, "after": after})
        except Raises:
            self.jobs = before
            raise
        return list(answers.values())

    def chain(self, stages):
        """Dispatch lists of specs, each of which follows the list before it."""
        specs, previous = [], []
        for stage in stages:
            specs += [{**s, "after": [*previous, *s.get("after", [])]} for s in stage]
            previous = [spec["name"] for spec in stage]
        return self.dispatch_many(specs)

    def _check_workflow(self, specs):
        """Refuse jobs of one call that wait for themselves, or whose workflow supersedes itself."""
        jobs = [self._new_job(**spec) for spec in specs]

        def ancestors(job, follows):
            found = [one for one in jobs if follows(job, one)]
            for ancestor in found:
                found += [
                    one for one in jobs if follows(ancestor, one) and one not in found
                ]
            return found

        def waits_for(job, other):
            return _follows(job, other) or job.after_group == (other.group or "")

        def needs(job, other):
            return _follows(job, other) and not job.even_if_failed

        superseded = []  # (older, newer)
        for index, (spec, job) in enumerate(zip(specs, jobs, strict=True)):
            is_duplicate = job.dedup_id and any(
                (one.queue, one.dedup_id) == (job.queue, job.dedup_id)
                for one in jobs[:index]
            )
            if spec.get("supersedes") and not is_duplicate:
                key = job.concurrency_key
                superseded += [
                    (one, job) for one in jobs[:index] if one.concurrency_key == key
                ]
        for job in jobs:
            workflow = [job, *ancestors(job, needs)]
            if job in ancestors(job, waits_for) or any(
                older in workflow and newer in workflow for older, newer in superseded
            ):
                raise Raises("ValueError")

    def _new_job(
        self, name, task="plain", arg=0, queue="default", priority=0, delay=0, run_at=None,
        group=None, max_attempts=1, meta=None, timeout=None, expires=None, expires_at=None,
        dedup=None, concurrency=(), supersedes=False, rate=(),
        after=(), even_if_failed=False, after_group=None,
    ):  # fmt: skip
        if (after and after_group) or (even_if_failed and not after):
            raise Raises("ValueError")
        run_at = self.now + delay if run_at is None else run_at
        expires_at = expires_at if expires is None else self.now + expires
        if task == "derived":
            dedup = dedup or {"id": DERIVED_ID.format(arg)}
            concurrency = concurrency or [(DERIVED_KEY.format(arg), 1)]
        limits = [Limit(*one) for one in (*concurrency, *rate)]
        job = Job(
            name, task, arg, queue, priority, run_at, max_attempts, group, meta or {},
            timeout, expires_at, _with_queue_limits(limits, queue, not concurrency),
            after=list(dict.fromkeys(after)), awaits_jobs=bool(after),
            even_if_failed=even_if_failed, after_group=after_group,
        )  # fmt: skip
        if dedup:
            job.dedup_id, job.dedup_ttl = dedup["id"], dedup.get("ttl")
            job.dedup_until = job.dedup_ttl and self.now + job.dedup_ttl
            job.dedup_hold = dedup.get("until", "" if job.dedup_ttl else "finished")
        return job

    def _dispatch(self, **spec):
        job = self._new_job(**spec)
        if job.expires_at is not None and job.expires_at <= job.run_at:
            raise Raises("ValueError")
        if holder := self._holder(job.queue, job.dedup_id):
            return holder.name, self._duplicate(holder, job, **spec.get("dedup", {}))
        if any(isinstance(one, int) and one not in self.jobs for one in job.after):
            raise Raises("JobGone")
        if spec.get("supersedes"):
            self._supersede(job)
        self.jobs[job.name] = job
        return job.name, "added"

    def _holder(self, queue, dedup_id):
        """Return the job that holds the id. A job that has let go of the id loses it now."""
        for job in self.jobs.values():
            if dedup_id and (job.queue, job.dedup_id) == (queue, dedup_id):
                until = job.dedup_hold
                is_unfinished = job.status in UNFINISHED
                holds = until == "removed" or (until == "finished" and is_unfinished)
                if (holds or self._in_window(job)) and not self._has_expired(job):
                    return job
                self._expire([job])
                job.dedup_id, job.released_dedup_id = None, dedup_id
        return None

    def _duplicate(
        self, holder, new, extend=False, replace=False, postpone=False, rerun=False, **_
    ):
        """Apply a duplicate's rules to the holder, and return the outcome."""
        if holder.task != new.task:
            raise Raises("DedupConflict")
        outcome = "skipped"
        holder.suppressed += 1
        if extend and holder.dedup_ttl:
            outcome, holder.dedup_until = "extended", self.now + holder.dedup_ttl
        if replace and holder.status == "pending":
            outcome = "replaced"
            holder.limits, holder.expires_at = new.limits, new.expires_at
            self._set_argument(holder, new.arg)
            if postpone:
                holder.run_at = new.run_at
            if self._expires_before(holder, holder.run_at):
                raise Raises("ValueError")
        if rerun and holder.status == "running":
            outcome, holder.rerun, holder.superseded_by = "rerun", True, None
            if replace:
                holder.next_arg = new.arg
        elif holder.status == "running" and holder.is_first_run:
            # A job that was claimed just before its expiry may be released unstarted.
            expires_at = holder.expires_at or inf
            if expires_at - holder.claimed_at < 10:
                holder.expires_at = new.expires_at and max(new.expires_at, expires_at)
        return outcome

    def _set_argument(self, job, arg):
        job.arg = arg
        if job.steps:  # they were recorded with the old argument
            self._reset_round(job)

    def _supersede(self, new):
        for job in self.jobs.values():
            if job.concurrency_key == new.concurrency_key:
                if job.status == "pending":
                    self._finish(job, "cancelled")
                elif job.status == "running":
                    job.superseded_by, job.rerun, job.next_arg = new.name, False, None

    # --- Managing jobs (jobs.md). `jobs`: names; those of removed jobs are ignored.

    def cancel(self, jobs):
        def cancel(job):
            if job.status == "pending":
                self._finish(job, "cancelled")
                return "cancelled"
            if job.status == "running":
                job.cancel_requested, job.rerun, job.next_arg = True, False, None
                return "requested"
            return "unchanged"

        return _sort(self._named(jobs), cancel)

    def retry(self, jobs):
        skipped = []  # (job, holder of the dedup id that is in its way)

        def retry(job):
            if job.status in UNFINISHED:
                return "unfinished"
            holders = [holder for other, holder in skipped if _follows(job, other)]
            wanted = job.queue, job.released_dedup_id
            if holder := holders[0] if holders else self._holder(*wanted):
                skipped.append((job, holder))
                return "conflicts", holder.name
            if job.released_dedup_id:
                job.dedup_id, job.released_dedup_id = job.released_dedup_id, None
            self._start_round(job)
            job.awaits_jobs = bool(job.after)
            return "retried"

        def needs_id(job):
            return job.status not in UNFINISHED and job.released_dedup_id is not None

        # Predecessors go first. Apart from that, a dedup id goes to the job that still has it, or
        # else to the newest.
        left, order = self._expire(self._named(jobs)), []
        while free := [j for j in left if not any(_follows(j, one) for one in left)]:
            order.append(next((job for job in free if not needs_id(job)), free[-1]))
            left.remove(order[-1])
        return _sort(order + left, retry)

    def run_now(self, jobs):
        def run_now(job):
            if job.status != "pending":
                return "not_waiting"
            if job.run_at <= self.now:
                return "unchanged"
            job.run_at = self.now
            return "made_due"

        return _sort(self._expire(self._named(jobs)), run_now)

    def change(self, jobs, delay=None, arg=None, queue=None, **values):
        """`values`: priority, run_at, max_attempts."""

        def changed(job):
            new = deepcopy(job)
            vars(new).update(values)
            if delay is not None:
                new.run_at = self.now + delay if delay else min(self.now, job.run_at)
            if arg not in (None, job.arg):
                self._set_argument(new, arg)
                if job.task == "derived":
                    _derive_again(new, job.arg)
            if queue not in (None, job.queue):
                own = [one for one in new.limits if one.key != f"queue:{job.queue}"]
                has_no_key = all(one.per for one in own)
                new.queue, new.limits = (
                    queue,
                    _with_queue_limits(own, queue, has_no_key),
                )
            return new

        def change(job):
            if job.status != "pending":
                return "not_waiting"
            new = changed(job)
            if new == job:
                return "unchanged"
            is_new_id = (new.queue, new.dedup_id) != (job.queue, job.dedup_id)
            if is_new_id and (holder := self._holder(new.queue, new.dedup_id)):
                return "conflicts", holder.name
            self.jobs[job.name] = new
            return "changed"

        chosen = self._expire(self._named(jobs))
        for job in chosen:
            run_at = changed(job).run_at
            is_delayed = job.status == "pending" and run_at != job.run_at
            if is_delayed and self._expires_before(job, run_at):
                raise Raises("ValueError")
        return _sort(chosen, change)

    def force_release(self, jobs, claims=None):
        def force_release(job):
            if job.status != "running":
                return "not_running"
            if (claims or {}).get(job.name, job.claims) != job.claims:
                return "claimed_since"
            self._end_run(job, "pending")
            return "released" if job.status == "pending" else "cancelled"

        return _sort(self._named(jobs), force_release)

    def remove(self, jobs):
        def obstacle(job):
            if job.status == "running":
                return "running"
            return "in_window" if self._in_window(job) else None

        def remove(job):
            if reason := obstacle(job) or (self._is_needed(job) and "busy"):
                return reason
            # An unsuccessful job that is removed by hand stops counting as a member of its group.
            self._delete(job, is_missed=job.status == "succeeded")
            return "removed"

        # Pending jobs first: a follower that is removed needs its predecessors no more.
        chosen = sorted(self._named(jobs), key=lambda job: job.status != "pending")
        return _sort(chosen, remove)

    def prune(self, queue=None, dry_run=False):
        """Remove finished jobs that are past their retention; count them by status."""
        finished = [job for job in self.jobs.values() if job.status not in UNFINISHED]
        newer, removed = Counter(), Counter()
        for job in sorted(finished, key=lambda job: job.finished_at)[::-1]:
            age, count = (0, None) if job.task == "fleeting" else RETENTION[job.status]
            kind = job.status, job.queue, job.task
            is_past = job.finished_at + age <= self.now or newer[kind] >= (count or inf)
            newer[kind] += 1
            is_kept = self._in_window(job) or self._is_needed(job)
            if is_past and not is_kept and queue in (None, job.queue):
                removed[job.status] += 1
                if not dry_run:
                    self._delete(job)
        return dict(removed)

    def pause(self, queue):
        was_paused = queue in self.paused
        self.paused.add(queue)
        return not was_paused

    def resume(self, queue):
        was_paused = queue in self.paused
        self.paused.discard(queue)
        return was_paused

    # --- Methods of one Job, and questions

    def job_cancel(self, job):
        return bool(self.cancel([job]).keys() & {"cancelled", "requested"})

    def job_retry(self, job):
        if "retried" not in self.retry([job]):
            raise Raises("RetryRefused")

    def job_wait(self, job):
        """Return the result, as job.wait(timeout=0) does."""
        [status] = self.wait([job]) or ["removed"]
        if status != "succeeded":
            raise Raises(NO_RESULT[status])
        return self.jobs[job].result

    def wait(self, jobs):
        """Return the counts by status, as jobs.wait(timeout=0) does."""
        chosen = self._named(jobs)
        unfinished = [job for job in chosen if job.status in UNFINISHED]
        if unfinished and self._has_expired(unfinished[-1]):  # it polls the newest
            self._expire(unfinished)
        if any(job.status in UNFINISHED for job in chosen):
            raise Raises("WaitInTransaction" if self.in_transaction else "WaitTimeout")
        return dict(Counter(job.status for job in chosen))

    def why(self, job):
        """Return the kinds of the causes (troubleshooting.md). A live worker takes every queue."""
        job = self.jobs.get(job)
        if job is None or job.status not in UNFINISHED:
            return {job.status if job else "gone"}
        if job.status == "running":
            is_past = job.lease_ends <= self.now
            return _true(
                running=not is_past,
                lease_past=is_past,
                cancel_requested=job.cancel_requested,
                superseded=job.superseded_by is not None,
                time_limit=job.timeout and not is_past,
            )
        if self._has_expired(job):
            return {"expired"}
        causes = self._obstacles(job)
        if not causes:
            ready = self._ready([job.queue], job.suspect)
            causes = {"next" if ready[0] is job else "behind"}
        can_expire = job.expires_at is not None and not job.has_started
        return causes | _true(runs_alone=job.suspect, expires=can_expire)

    def _obstacles(self, job):
        """Return the causes for which workers don't claim a pending job."""
        is_due = job.run_at <= self.now
        is_waiting = job.awaits_jobs or job.after_group is not None
        full = self._full_limits(job) if is_due and not is_waiting else []
        return _true(
            due_later=not is_due and not job.awaits_retry,
            retry_later=not is_due and job.awaits_retry,
            queue_paused=job.queue in self.paused,
            awaits_jobs=job.awaits_jobs,
            awaits_group=job.after_group,
            blocked=any(one.per is None for one in full),
            rate_limited=any(one.per for one in full),
        )

    # --- Claiming (workers.md, concurrency.md)

    def claim(self, token, queues, limit=1, alone=False, started=None):
        """Recover lost jobs, cancel expired ones, and return the runs that start.

        `queues`: in the worker's order. `alone`: whether to take suspects or the other jobs.
        `started`: the runs that the real queue has chosen, for where it has a choice.
        """
        for job in list(self.jobs.values()):
            is_lost = job.status == "running" and job.lease_ends <= self.now
            if is_lost and job.queue in queues:
                self._lose_worker(job, alone=job.suspect)
        self._expire(self.jobs.values())
        runs, chosen = set(), self._named({name for name, _ in started or ()})
        for job in self._ready(queues, alone):
            if len(runs) == limit or self._full_limits(job):
                continue
            if (
                started is None
                or job in chosen
                or not self._may_wait(job, chosen, limit)
            ):
                runs.add(self._start(job, token))
        return runs

    def _may_wait(self, job, chosen, limit):
        """Whether a claim of the `chosen` jobs may skip this one, which has room to start."""

        def shares(limits):
            return {(o.key, o.per) for o in limits} & {
                (o.key, o.per) for o in job.limits
            }

        for other in chosen:
            # Jobs of one key have an order only within their queue.
            if other.queue != job.queue and shares(other.limits):
                return True
            # Limited jobs and others are claimed separately, and may overtake each other.
            is_rival = len(chosen) == limit or job.limits
            is_other_kind = other.is_limited != job.is_limited
            # A claim starts with the kind that has waited longest, even if that job has no room.
            has_older = any(
                one.is_limited == other.is_limited and one.run_at < job.run_at
                for one in self.jobs.values()
                if one.status == "pending" and self._full_limits(one)
                if (one.queue, one.priority) == (other.queue, other.priority)
            )
            may_overtake = is_other_kind and (limit > 1 or has_older)
            if is_rival and may_overtake and other.priority == job.priority:
                return True
        # It may wait its turn behind a job that has a smaller limit, or needs another process.
        jobs = sorted(self.jobs.values(), key=lambda one: one.claim_order)
        return any(
            shares(self._full_limits(one) if one.suspect == job.suspect else one.limits)
            for one in jobs[: jobs.index(job)]
            if one.status == "pending" and one.queue == job.queue
        )

    def claim_job(self, token, job):
        """Start this job, even if it isn't due or its queue is paused. Return the run or None."""
        job = self.jobs.get(job)
        if job is None or job.status != "pending" or self._has_expired(job):
            return None
        if job.awaits_jobs or job.after_group or self._full_limits(job):
            return None
        return self._start(job, token)

    def _ready(self, queues, alone):
        """Return the jobs that wait only for a worker, in the order of their claims."""
        ready = [
            job
            for job in self.jobs.values()
            if job.status == "pending" and job.queue in queues and job.suspect == alone
            if not self._has_expired(job) and not self._obstacles(job)
        ]
        return sorted(ready, key=lambda job: (queues.index(job.queue), job.claim_order))

    def _full_limits(self, job):
        def used(key, per):
            if per:
                return sum(
                    s[:2] == (key, per) and s[2] + per > self.now for s in self.starts
                )
            running = (j for j in self.jobs.values() if j.status == "running")
            holders = (j for j in running if j.lease_ends > self.now)
            return sum((o.key, o.per) == (key, None) for j in holders for o in j.limits)

        return [one for one in job.limits if used(one.key, one.per) >= one.limit]

    def _start(self, job, token):
        job.status, job.token, job.claims = "running", token, job.claims + 1
        job.claimed_at, job.lease_ends = self.now, self.now + LEASE
        job.is_first_run, job.has_started = not job.has_started, True
        job.awaits_retry = False
        self.starts += [(one.key, one.per, self.now) for one in job.limits if one.per]
        self.runs[job.name, job.claims] = token
        return job.name, job.claims

    # --- Running. `run`: (name, claims). Each write needs the run's lease.

    def _leased(self, run):
        """Return the job if this run may still write to it, else None."""
        job = self.jobs.get(run[0])
        if job and job.status == "running" and job.claims == run[1]:
            return job if job.lease_ends - SAFETY_BUFFER > self.now else None
        return None

    def renew(self, token):
        def renew(job):
            if not self._leased((job.name, job.claims)):
                return "lost"
            job.lease_ends = self.now + LEASE
            return "renewed"

        return _sort([job for job in self.jobs.values() if job.token == token], renew)

    def cancel_requested(self, token):
        jobs = self.jobs.values()
        return {job.name for job in jobs if job.token == token and job.cancel_requested}

    def progress(self, run, value):
        if job := self._leased(run):
            job.progress = value
        return job is not None

    def record_step(self, run, step):
        if not (job := self._leased(run)):
            raise Raises("JobRunAborted")
        job.steps.add(step)
        _clear_losses(job)

    def settle(self, outcomes):
        """Store the outcomes, given as (run, name of the Outcome, value); return the verdicts."""
        return [self._settle(*one) for one in outcomes]

    def _settle(self, run, outcome, value):
        del self.runs[run]
        if not (job := self._leased(run)):
            return "lost"
        job.attempts += outcome in ("Succeeded", "Failed", "RetryLater")
        job.errors += outcome in ("Failed", "RetryLater")
        if outcome == "Succeeded":
            job.result = value
        if outcome in ("RetryLater", "Snoozed"):
            _clear_losses(job)
            job.awaits_retry = outcome == "RetryLater"
        if outcome == "Released" and value == "unstarted":
            job.has_started = not job.is_first_run
        if outcome == "Released" and value == "lost":
            job.recoveries, job.suspect = job.recoveries + 1, True
        status = {
            "Succeeded": "succeeded",
            "Failed": "failed",
            "Cancelled": "cancelled",
        }
        delay = value if outcome in ("RetryLater", "Snoozed") else None
        self._end_run(job, status.get(outcome, "pending"), delay)
        if job.task == "fleeting" and job.status not in UNFINISHED:
            self._remove_at_once(job)
        return "written"

    def _remove_at_once(self, job):
        """Apply a retention of 0, with the exceptions in retention.md."""
        is_linked = job.after or any(_follows(one, job) for one in self.jobs.values())
        is_kept = job.dedup_id if self.vendor == "mysql" else self._in_window(job)
        if not is_linked and not is_kept:
            self._delete(job)

    def release(self, token, how):
        """Release a token's jobs. `how`: "unstarted", "stopped", "died" or "died alone"."""
        runs = [run for run, its_token in self.runs.items() if its_token == token]
        jobs = [job for run in runs if (job := self._leased(run))]
        for run in runs:
            del self.runs[run]
        for job in jobs:
            if how == "unstarted":
                job.has_started = not job.is_first_run
            if how.startswith("died"):
                self._lose_worker(job, alone=how == "died alone")
            else:
                self._end_run(job, "pending")
        return {job.name for job in jobs}

    def _lose_worker(self, job, alone):
        job.errors += 1
        job.recoveries, job.suspect = job.recoveries + 1, True
        job.lost_alone += alone
        self._end_run(job, "pending")

    def _end_run(self, job, status, delay=None):
        """Give the job the status that its run asks for, unless a request comes first."""
        job.token = job.lease_ends = None
        if job.rerun:
            self._start_round(job)
        elif (job.cancel_requested and status != "succeeded") or (
            job.superseded_by is not None and status == "pending"
        ):
            self._finish(job, "cancelled")
        elif status != "pending":
            self._finish(job, status)
        else:
            job.status = "pending"
            job.run_at = job.run_at if delay is None else self.now + delay

    # --- Followers and groups (jobs.md)

    def check_followers(self):
        """Unblock or cancel the jobs whose wait is over. Workers and callers do this unasked."""
        while any([self._check_follower(job) for job in self.jobs.values()]):  # noqa: C419
            pass

    def _check_follower(self, job):
        """Return whether the job was cancelled, which may end other waits."""
        if job.after_group:
            members = [
                one for one in self.jobs.values() if one.group == job.after_group
            ]
            if not any(one.status in UNFINISHED for one in members):
                job.after_group = None
        if job.awaits_jobs:
            statuses = {status for _, status in self._predecessors(job)}
            if job.claims:  # a follower that has run before starts anyway
                statuses.discard("removed")
            if statuses & {"failed", "cancelled", "removed"} and not job.even_if_failed:
                self._finish(job, "cancelled")
                return True
            job.awaits_jobs = bool(statuses & set(UNFINISHED))
        return False

    def _predecessors(self, job):
        """Return (name, status) in the order of `after`, the oldest of a group first."""
        found = []
        for one in job.after:
            members = [name for name, other in self.jobs.items() if other.group == one]
            for name in members if isinstance(one, str) else [one]:
                pair = name, self.jobs[name].status if name in self.jobs else "removed"
                found += [] if pair in found else [pair]
            found += [(None, "removed")] * job.removed_members.count(one)
        return found

    def predecessors(self, run):
        """Return (name, status, result) of each, as context.predecessors() does."""
        job, found = self.jobs[run[0]], []
        for name, status in self._predecessors(job):
            other = self.jobs.get(name)
            if status in UNFINISHED:
                if name not in job.after and other.round == 1:
                    continue  # it joined the group after the follower was unblocked
                raise Raises("Snooze")
            if status == "succeeded" and other.result is None:
                raise Raises("ResultNotStored")
            if status != "succeeded" and not job.even_if_failed:
                raise Raises(NO_RESULT[status])
            found.append((name, status, other and other.result))
        return found

    def _is_needed(self, job):
        """Whether a finished job is kept for a follower."""
        followers = [one for one in self.jobs.values() if _follows(one, job)]
        is_finished = job.status not in UNFINISHED
        return is_finished and any(one.status in UNFINISHED for one in followers)

    # --- Shared by the verbs

    def _named(self, names):
        return [job for name, job in self.jobs.items() if name in names]

    def _delete(self, job, is_missed=True):
        del self.jobs[job.name]
        for follower in self.jobs.values():
            if is_missed and job.group in follower.after:
                follower.removed_members.append(job.group)

    def _in_window(self, job):
        return bool(job.dedup_id and job.dedup_until and job.dedup_until > self.now)

    def _expires_before(self, job, time):
        return (
            not job.has_started
            and job.expires_at is not None
            and job.expires_at <= time
        )

    def _has_expired(self, job):
        is_finished = job.finished_at is not None
        return self._expires_before(job, job.finished_at if is_finished else self.now)

    def _expire(self, jobs):
        """Cancel the expired ones among these jobs, and return all."""
        for job in jobs:
            if job.status == "pending" and self._has_expired(job):
                self._finish(job, "cancelled")
        return jobs

    def _finish(self, job, status):
        job.status, job.finished_at = status, self.now
        job.awaits_jobs, job.after_group = False, None

    def _start_round(self, job):
        self._reset_round(job)
        job.status, job.run_at = "pending", self.now
        job.arg = job.arg if job.next_arg is None else job.next_arg
        job.finished_at = job.expires_at = job.next_arg = job.superseded_by = None
        job.rerun = job.cancel_requested = False

    def _reset_round(self, job):
        job.round, job.attempts, job.steps = job.round + 1, 0, set()
        job.result = job.progress = None
        job.awaits_retry = False
        _clear_losses(job)


def _clear_losses(job):
    job.recoveries, job.lost_alone, job.suspect = 0, 0, False


def _follows(follower, job):
    return job.name in follower.after or job.group in follower.after


def _with_queue_limits(limits, queue, has_no_key):
    """Return the limits with the queue's: its rate, and its key for a job without one."""
    key = f"queue:{queue}"
    if has_no_key and queue in QUEUE_CONCURRENCY:
        limits = [Limit(key, QUEUE_CONCURRENCY[queue]), *limits]
    return [*limits, Limit(key, *QUEUE_RATE[queue])] if queue in QUEUE_RATE else limits


def _derive_again(job, old_arg):
    """Replace the dedup id and concurrency key that the task derived from the old argument."""
    if (job.dedup_id or job.released_dedup_id) == DERIVED_ID.format(old_arg):
        job.dedup_id, job.dedup_hold = DERIVED_ID.format(job.arg), "finished"
        job.released_dedup_id = job.dedup_ttl = job.dedup_until = None
    old, new = DERIVED_KEY.format(old_arg), Limit(DERIVED_KEY.format(job.arg), 1)
    job.limits = [new if one.key == old else one for one in job.limits]


def _sort(jobs, verb):
    """Apply a verb to each job, and return the names by what happened."""
    done = {}
    for job in jobs:
        match verb(job):
            case "conflicts", holder:
                done.setdefault("conflicts", {})[job.name] = holder
            case what:
                done.setdefault(what, set()).add(job.name)
    return done


def _true(**kinds):
    return {kind for kind, applies in kinds.items() if applies}
