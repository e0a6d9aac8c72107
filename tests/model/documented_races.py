"""How two calls that overlap may end, besides as one of their two orders in the reference model.

Way lists the documented exceptions, and Replay applies them to the model. Like the model, this
file is a specification and imports nothing of the package. An ending that the manual doesn't
describe is a bug, and gets no entry here.
"""

from copy import deepcopy
from enum import Enum
from functools import partial

from tests.model.reference import UNFINISHED, call

# The search for an allowed ending gives up after so many.
MAX_ENDINGS = 600
DEADLOCK = "raises", "OperationalError"
DISPATCHES = ("dispatch", "dispatch_many", "chain")
ACTIONS = ("cancel", "retry", "run_now", "change", "force_release", "remove")


class Way(Enum):
    """A documented exception: its section in docs/, and what happens."""

    CHECK = "jobs.md#jobs-that-follow-others", "Followers are checked at any moment."
    BUSY = "jobs.md#manage-jobs", "An action lists a job as busy that is being changed."
    GONE = "jobs.md#manage-jobs", "An action lists a job that was just removed as gone."
    BY_JOB = "jobs.md#manage-jobs", "An action on several jobs treats each by itself."
    WORKER_SKIPS = (
        "transactions.md#what-a-dispatch-locks",
        "A worker doesn't claim, renew, settle or remove a locked job.",
    )
    CLAIM_IN_PARTS = (
        "workers.md#when-a-worker-dies",
        "A worker recovers lost jobs, and claims each further job, at a moment of its own.",
    )
    BETWEEN_CALLS = (
        "dedup.md#isolation-levels",
        "A transaction sees what others commit between its calls.",
    )
    LATE_WRITE = (
        "transactions.md#the-order-of-calls",
        "A run can end before a request to stop, or a mark, reaches its row.",
    )
    SECOND_TRY = (
        "concurrency.md#only-the-newest",
        "After its commit a dispatch supersedes the older jobs that it finds then.",
    )
    STAYS_LOCKED = (
        "concurrency.md#only-the-newest",
        "An older job that stays locked is not superseded.",
    )
    UNCOUNTED = "dedup.md#deduplication", "`suppressed` can miss a skipped duplicate."
    BOTH_SURVIVE = (
        "concurrency.md#only-the-newest",
        "Two jobs that are dispatched at once may both survive.",
    )
    DEADLOCK = "dedup.md#errors", "A deadlock rolls the caller's transaction back."


def possible_ways(overlap, may_meet_lock, waited_long):
    """Return the exceptions that can apply to two calls.

    `overlap`: False if the first call ended before the second began. `may_meet_lock`: whether a
    call ran a statement while the other had a transaction open. `waited_long`: whether a call
    polled for a lock for a quarter of a second.
    """
    if not overlap:
        return {Way.CHECK}
    possible = set(Way)
    if not may_meet_lock:
        possible -= {Way.WORKER_SKIPS, Way.DEADLOCK}
    if not waited_long:
        possible -= {Way.UNCOUNTED, Way.STAYS_LOCKED}
    return possible


def endings(model, calls, answers, possible):
    """Yield (answers, model, ways) for each allowed ending, those with the fewest choices first.

    `answers`: the real ones, which show the jobs that were busy. `possible`: the result of
    possible_ways(). Calls that did not overlap have only one order.
    """
    overlap = possible != {Way.CHECK}
    untried = [(first, ()) for first in ([0, 1] if overlap else [0])]
    for first, choices in untried:
        replay = Replay(deepcopy(model), choices, possible)
        yield replay.run(calls, answers, first), replay.model, replay.ways
        if len(untried) < MAX_ENDINGS:
            later = range(max(choices, default=-1) + 1, replay.questions)
            untried += [(first, (*choices, number)) for number in later]


class Replay:
    """Make two calls to the model. `choices`: the numbers of the questions to answer with yes.

    A call is a generator, which yields to let the other call go on, and returns its answer.
    """

    def __init__(self, model, choices, possible):
        self.model, self.choices, self.possible = model, choices, possible
        self.questions, self.ways = 0, set()
        self.old_jobs = list(model.jobs)
        # The writes that the current call has put off until after its commit: (name, write).
        self.deferred = []

    def explains(self, way):
        """Return whether the exception, which a real answer shows, is possible."""
        self.ways |= {way} & self.possible
        return way in self.possible

    def happens(self, way):
        """Ask whether the exception happens at this point."""
        if way not in self.possible:
            return False
        self.questions += 1
        if self.questions - 1 in self.choices:
            self.ways.add(way)
            return True
        return False

    def run(self, calls, real, first):
        """Return the answers of the two calls, of which the one at index `first` begins."""
        running = {n: self.whole_call(calls[n], real[n]) for n in (first, 1 - first)}
        answers, deferred = [None, None], [[], []]
        while running:
            for number, steps in list(running.items()):
                self.deferred = deferred[number]
                try:
                    next(steps)
                except StopIteration as end:
                    answers[number] = end.value
                    del running[number]
                is_awaited = any(j.awaits_jobs or j.after_group for j in self.jobs)
                if running and is_awaited and self.happens(Way.CHECK):
                    self.model.check_followers()
        self.model.check_followers()
        return answers

    @property
    def jobs(self):
        return list(self.model.jobs.values())

    def whole_call(self, call_, real):
        """Make a connection's call, and then the writes that it has put off."""
        answer = yield from self.call(call_, real)
        if self.deferred:
            yield
            self.write_deferred()
        return answer

    def is_late(self):
        """Ask whether a write to a running job is put off. After one, all are."""
        return bool(self.deferred) or self.happens(Way.LATE_WRITE)

    def write_deferred(self):
        while self.deferred:
            name, write = self.deferred.pop(0)
            if name in self.model.jobs:
                write(self.model, name)

    def locks_deferred_job(self, call_):
        """Whether the call changes a job with a deferred write, which is then made first."""
        after = deepcopy(self.model)
        after.apply(call_)
        for name, _ in self.deferred:
            old, new = self.model.jobs.get(name), after.jobs.get(name)
            if old and new and old.status == new.status == "running":
                if new.rerun and new.suppressed != old.suppressed:
                    return True
            elif old != new:
                return True
        return False

    def call(self, call_, real):
        """Make a call, which may be part of a transaction. `real`: the real queue's answer."""
        verb, arguments = call_
        if verb == "atomic":
            return (yield from self.atomic(real, **arguments))
        if verb in ACTIONS:
            return (yield from self.action(verb, real, **arguments))
        if verb == "settle":
            return (yield from self.settle(real, **arguments))
        if verb == "job_cancel":
            done = yield from self.action(
                "cancel", {}, [arguments["job"]], may_skip=True
            )
            return bool(done.keys() & {"cancelled", "requested"})
        if verb in DISPATCHES:
            return self.dispatch(call_)
        if verb == "claim":
            return (yield from self.claim(real, **arguments))
        if verb in ("prune", "renew", "release"):
            return self.skipping_locked(call_, real)
        way, refusal = _REFUSALS.get(verb, (None, None))
        if way and real == refusal and self.happens(way):
            return refusal
        return self.model.apply(call_)

    def atomic(self, real, calls, commit=True):
        if real == DEADLOCK and self.explains(Way.DEADLOCK):
            return DEADLOCK
        answers, real = [], real if isinstance(real, list) else [None] * len(calls)
        if not commit:
            return (yield from self.rolled_back(self.atomic(real, calls)))
        for one, its_real in zip(calls, real, strict=True):
            if answers and self.happens(Way.BETWEEN_CALLS):
                yield
            if self.deferred and one.verb != "atomic" and self.locks_deferred_job(one):
                self.write_deferred()
            model = self.model
            was_in_transaction, model.in_transaction = model.in_transaction, True
            answers.append((yield from self.call(one, its_real)))
            model.in_transaction = was_in_transaction
        return answers

    def rolled_back(self, steps):
        """Make calls to a copy of the model, which follows the other connection's changes."""
        shared = self.model, self.deferred
        private = deepcopy(self.model), list(self.deferred)
        while True:
            self.model, self.deferred = private
            try:
                next(steps)
            except StopIteration as end:
                return end.value
            finally:
                self.model, self.deferred = shared
            before, own_jobs = deepcopy(self.model.jobs), private[0].jobs
            yield
            for name in before.keys() - self.model.jobs.keys():
                own_jobs.pop(name, None)
            for job in self.jobs:
                if job != before.get(job.name):
                    own_jobs[job.name] = deepcopy(job)

    def action(self, verb, real, jobs, may_skip=False, **arguments):
        """Apply a queryset method. `may_skip`: the real answer doesn't show busy jobs."""
        done = {}
        busy = real.get("busy", ()) if isinstance(real, dict) else ()
        if may_skip and self.happens(Way.BUSY):
            return done
        if busy and self.explains(Way.BUSY):
            done["busy"], jobs = set(busy), [one for one in jobs if one not in busy]
        parts = [jobs]
        if len(jobs) > 1 and self.happens(Way.BY_JOB):
            early = [one for one in jobs if not self.happens(Way.BY_JOB)]
            late = [one for one in jobs if one not in early]
            # But a follower is never retried before its predecessors.
            if not (verb == "retry" and self.follows(early, late)):
                parts = [early, late]
        for index, part in enumerate(parts):
            if index:
                yield
            answer = self.act(verb, part, arguments)
            if isinstance(answer, tuple):
                return answer
            for what, names in answer.items():
                done[what] = done[what] | names if what in done else names
        gone = real.get("gone", set()) if isinstance(real, dict) else set()
        if gone and gone.isdisjoint(self.model.jobs) and self.explains(Way.GONE):
            done["gone"] = gone
        return done

    def act(self, verb, jobs, arguments):
        """Apply a queryset method to these jobs at one moment."""
        late = set()
        if verb == "cancel":
            running = {job.name for job in self.jobs if job.status == "running"}
            if running & set(jobs) and self.is_late():
                late = running & set(jobs)
        now = [one for one in jobs if one not in late]
        answer = self.model.apply(call(verb, jobs=now, **arguments))
        if late:
            self.deferred += [(name, _cancel) for name in late]
            answer["requested"] = late
        return answer

    def follows(self, followers, predecessors):
        """Whether any of the `followers` follows one of the `predecessors`."""
        jobs = self.model.jobs
        named = {one for name in followers if name in jobs for one in jobs[name].after}
        return any(
            name in named or jobs[name].group in named
            for name in predecessors
            if name in jobs
        )

    def dispatch(self, call_):
        before = deepcopy(self.model.jobs)
        answer = self.model.apply(call_)
        if answer[0] == "raises":
            return answer
        for old in before.values():
            self.supersede_late_or_never(old)
        superseding = {one["name"] for one in _specs(call_) if one.get("supersedes")}
        for name, outcome in [answer] if call_.verb == "dispatch" else answer:
            job = self.model.jobs[name]
            if outcome == "skipped" and self.happens(Way.UNCOUNTED):
                job.suppressed -= 1
            if name in superseding and self.happens(Way.SECOND_TRY):
                self.deferred += [(old, partial(_supersede, job)) for old in before]
        return answer

    def supersede_late_or_never(self, old):
        """Undo or put off what a dispatch has done to the job, if it has superseded it."""
        job = self.model.jobs[old.name]
        is_marked = job.superseded_by not in (None, old.superseded_by)
        if not is_marked and (old.status, job.status) != ("pending", "cancelled"):
            return
        is_new = job.name not in self.old_jobs
        if self.happens(Way.BOTH_SURVIVE if is_new else Way.STAYS_LOCKED):
            self.model.jobs[job.name] = old
        elif is_marked and self.is_late():
            newer = self.model.jobs[job.superseded_by]
            self.deferred.append((job.name, partial(_supersede, newer)))
            job.superseded_by = old.superseded_by
            job.rerun, job.next_arg = old.rerun, old.next_arg

    def settle(self, real, outcomes):
        verdicts = []
        for outcome, verdict in zip(outcomes, real, strict=True):
            if verdicts and self.happens(Way.BY_JOB):
                yield
            if verdict == "busy" and self.explains(Way.WORKER_SKIPS):
                verdicts.append(verdict)
            else:
                verdicts += self.model.settle([outcome])
        return verdicts

    def claim(self, real, limit=1, **arguments):
        runs = set()
        for early in range(min(limit, len(real) + 1)):
            if self.happens(Way.CLAIM_IN_PARTS):
                runs = self.poll(call("claim", **arguments, limit=early, started=real))
                yield
                break
        rest = call("claim", **arguments, limit=limit - len(runs), started=real)
        return runs | self.poll(rest)

    def poll(self, call_):
        """Make a claim, from which locked jobs are hidden in a queue that it doesn't take."""
        unfinished = [job for job in self.jobs if job.status in UNFINISHED]
        locked = [
            (job, job.queue, job.expires_at)
            for job in unfinished
            if self.happens(Way.WORKER_SKIPS)
        ]
        for job, _, _ in locked:
            job.queue, job.expires_at = "locked", None
        answer = self.model.apply(call_)
        for job, queue, expires_at in locked:
            job.queue, job.expires_at = queue, expires_at
        return answer

    def skipping_locked(self, call_, real):
        """Make a prune, a renewal or a release, which leave locked jobs as they are."""
        before = deepcopy(self.model.jobs)
        answer = self.model.apply(call_)
        for name, job in before.items():
            if job == self.model.jobs.get(name) or not self.happens(Way.WORKER_SKIPS):
                continue
            jobs = self.model.jobs | {name: job}
            self.model.jobs = {one: jobs[one] for one in before if one in jobs}
            if call_.verb == "prune":
                answer[job.status] -= 1
            elif call_.verb == "renew":
                answer["renewed"].remove(name)
                answer.setdefault("busy", set()).add(name)
            else:
                answer.remove(name)
        if call_.verb == "release":
            return answer
        return {what: some for what, some in answer.items() if some}


# What the calls for one job answer if its row is locked.
_REFUSALS = {
    "job_retry": (Way.BUSY, ("raises", "RetryRefused")),
    "claim_job": (Way.WORKER_SKIPS, None),
    "progress": (Way.WORKER_SKIPS, False),
    "record_step": (Way.WORKER_SKIPS, "busy"),
}


def _specs(dispatch):
    arguments = dispatch.arguments
    stages = arguments.get("stages") or [arguments.get("specs", [arguments])]
    return [spec for stage in stages for spec in stage]


def _cancel(model, name):
    model.cancel([name])


def _supersede(newer, model, name):
    job = model.jobs[name]
    if job.concurrency_key != newer.concurrency_key:
        return
    if job.status == "running":
        job.superseded_by, job.rerun, job.next_arg = newer.name, False, None
    else:
        model.cancel([name])
