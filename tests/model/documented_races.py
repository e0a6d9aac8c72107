"""The documented ways in which two concurrent calls may differ from running one after the other.

DocumentedRace lists these race conditions, and Replay applies them to the reference
model. Like the model, this file is a specification and imports nothing from the
package. A result that the manual doesn't describe is a bug, and must not be added here.
"""

from copy import deepcopy
from enum import Enum
from functools import partial

from tests.model.reference import (
    TRANSACTIONAL_STATE,
    UNFINISHED_STATUSES,
    _add_omitted,
    _waits_for,
    call,
)

# The search for an allowed end state stops after about this many candidates.
MAX_END_STATES = 600
DEADLOCK = "raises", "OperationalError"
DISPATCH_OPERATIONS = ("dispatch", "dispatch_many", "chain")
QUERYSET_ACTIONS = ("cancel", "run_now", "change", "force_release", "remove")


class DocumentedRace(Enum):
    """A race condition that the manual allows. The value is (section in docs/, description)."""

    FOLLOWER_CHECK = (
        "reference/workflows.md#how-soon-a-follower-starts",
        "Followers are checked at any moment.",
    )
    BUSY = (
        "reference/jobs.md#manage-jobs",
        "An action lists a job as busy that is being changed.",
    )
    GONE = (
        "reference/jobs.md#manage-jobs",
        "An action lists a job that was just removed as gone.",
    )
    PER_JOB_ACTION = (
        "reference/jobs.md#manage-jobs",
        "An action on several jobs treats each by itself.",
    )
    RESUME_SELECTS_FIRST = (
        "reference/workflows.md#changes-during-a-resume",
        "A resume or retry selects its jobs first, and retries them later.",
    )
    WORKER_SKIPS_LOCKED = (
        "reference/transactions.md#what-a-dispatch-locks",
        "A worker doesn't claim, renew, settle or remove a locked job.",
    )
    CLAIM_IN_PARTS = (
        "reference/workers.md#when-a-worker-dies",
        "A worker recovers lost jobs, and claims each further job, at a moment of its own.",
    )
    BETWEEN_CALLS = (
        "reference/dedup.md#isolation-levels",
        "A transaction sees what others commit between its calls.",
    )
    LATE_WRITE = (
        "reference/transactions.md#the-order-of-calls",
        "A run can end before a request to stop, or a mark, reaches its row.",
    )
    SUPERSEDE_AFTER_COMMIT = (
        "reference/concurrency.md#only-the-newest",
        "After its commit a dispatch supersedes the older jobs that it finds then.",
    )
    STAYS_LOCKED = (
        "reference/concurrency.md#only-the-newest",
        "An older job that stays locked is not superseded.",
    )
    UNCOUNTED_DUPLICATE = (
        "reference/dedup.md#deduplication",
        "`suppressed` can miss a skipped duplicate.",
    )
    BOTH_SURVIVE = (
        "reference/concurrency.md#only-the-newest",
        "Two jobs that are dispatched at once may both survive.",
    )
    DEADLOCK = (
        "reference/dedup.md#errors",
        "A deadlock rolls the caller's transaction back.",
    )


def possible_races(overlap, may_meet_lock, waited_long):
    """Return the documented races that could have affected two calls.

    - `overlap` is False if the first call ended before the second began.
    - `may_meet_lock` is True if one call ran a statement while the other had a
      transaction open.
    - `waited_long` is True if a call polled for a lock for a quarter of a second.
    """
    if not overlap:
        return {DocumentedRace.FOLLOWER_CHECK}
    possible = set(DocumentedRace)
    if not may_meet_lock:
        possible -= {DocumentedRace.WORKER_SKIPS_LOCKED, DocumentedRace.DEADLOCK}
    if not waited_long:
        possible -= {DocumentedRace.UNCOUNTED_DUPLICATE, DocumentedRace.STAYS_LOCKED}
    return possible


def allowed_end_states(model, calls, results, possible):
    """Yield (results, model, races) for each allowed end state, simplest first.

    `results` are the real queue's results, which show which jobs were busy. `possible`
    is the return value of possible_races(). Calls that did not overlap are tried in
    only one order.
    """
    overlap = possible != {DocumentedRace.FOLLOWER_CHECK}
    untried = [(first, ()) for first in ([0, 1] if overlap else [0])]
    for first, choices in untried:
        replay = Replay(deepcopy(model), choices, possible)
        yield replay.run(calls, results, first), replay.model, replay.races
        if len(untried) < MAX_END_STATES:
            later = range(max(choices, default=-1) + 1, replay.decision_count)
            untried += [(first, (*choices, number)) for number in later]


class Replay:
    """One possible interleaving of two calls on the reference model.

    The points at which a documented race could occur are numbered in the order in which
    they are reached. `choices` contains the numbers of the points at which the race
    does occur.

    Each call runs as a generator that yields to let the other call continue, and
    returns its result.
    """

    def __init__(self, model, choices, possible):
        self.model, self.choices, self.possible = model, choices, possible
        self.decision_count, self.races = 0, set()
        self.old_jobs = list(model.jobs)
        # The writes that the current call has deferred until after its commit, as (job
        # name, write function).
        self.deferred = []

    def record_observed_race(self, race):
        """Record a race that is evident from a real result, and return whether it was possible."""
        self.races |= {race} & self.possible
        return race in self.possible

    def race_occurs(self, race):
        """Return whether the race occurs at this point of the replay, according to `choices`."""
        if race not in self.possible:
            return False
        self.decision_count += 1
        if self.decision_count - 1 in self.choices:
            self.races.add(race)
            return True
        return False

    def run(self, calls, real, first):
        """Interleave the two calls, starting with the one at index `first`; return
        their results.
        """
        running = {
            n: self.call_and_write_deferred(calls[n], real[n])
            for n in (first, 1 - first)
        }
        results, deferred = [None, None], [[], []]
        while running:
            for number, steps in list(running.items()):
                self.deferred = deferred[number]
                try:
                    next(steps)
                except StopIteration as end:
                    results[number] = end.value
                    del running[number]
                is_awaited = any(j.awaits_jobs or j.after_group for j in self.jobs)
                if (
                    running
                    and is_awaited
                    and self.race_occurs(DocumentedRace.FOLLOWER_CHECK)
                ):
                    self.model.check_followers()
        self.model.check_followers()
        return results

    @property
    def jobs(self):
        return list(self.model.jobs.values())

    def call_and_write_deferred(self, call_, real):
        """Make one connection's call, then apply the writes that it deferred."""
        result = yield from self.call(call_, real)
        if self.deferred:
            yield
            self.write_deferred()
        return result

    def should_defer_write(self):
        """Return whether a write to a running job is deferred until after the commit.

        Once one write has been deferred, all later writes are too.
        """
        return bool(self.deferred) or self.race_occurs(DocumentedRace.LATE_WRITE)

    def write_deferred(self):
        while self.deferred:
            name, write = self.deferred.pop(0)
            if name in self.model.jobs:
                write(self.model, name)

    def locks_deferred_job(self, call_):
        """Return whether the call changes a job with a deferred write, which must be
        applied first.
        """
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
        """Make a call, possibly inside a transaction. `real` is the real queue's result."""
        operation, arguments = call_
        if operation == "atomic":
            return (yield from self.atomic(real, **arguments))
        if operation in QUERYSET_ACTIONS:
            return (yield from self.action(operation, real, **arguments))
        if operation == "retry":
            return (yield from self.retry(real, **arguments))
        if operation == "resume_jobs":
            return (yield from self.resume(real, **arguments))
        if operation == "job_resume":
            name = arguments["job"]
            result = yield from self.resume(
                real, [name], arguments.get("keep_steps", True)
            )
            if name not in self.model.jobs and name not in result.get("retried", ()):
                result = _move_to_gone(result, name)
            return result
        if operation == "settle":
            return (yield from self.settle(real, **arguments))
        if operation == "job_cancel":
            terminate = arguments.get("terminate", False)
            names_by_result = yield from self.action(
                "cancel", {}, [arguments["job"]], may_skip=True, terminate=terminate
            )
            return bool(names_by_result.keys() & {"cancelled", "requested"})
        if operation in DISPATCH_OPERATIONS:
            return self.dispatch(call_)
        if operation == "claim":
            return (yield from self.claim(real, **arguments))
        if operation in ("prune", "renew", "release"):
            return self.apply_skipping_locked(call_, real)
        race, locked_result = _RESULTS_WHEN_LOCKED.get(operation, (None, None))
        if race and real == locked_result and self.race_occurs(race):
            return locked_result
        return self.model.apply(call_)

    def atomic(self, real, calls, commit=True):
        if real == DEADLOCK and self.record_observed_race(DocumentedRace.DEADLOCK):
            return DEADLOCK
        results, real = [], real if isinstance(real, list) else [None] * len(calls)
        if not commit:
            return (yield from self.run_on_private_copy(self.atomic(real, calls)))
        for inner_call, inner_real in zip(calls, real, strict=True):
            if results and self.race_occurs(DocumentedRace.BETWEEN_CALLS):
                yield
            if (
                self.deferred
                and inner_call.operation != "atomic"
                and self.locks_deferred_job(inner_call)
            ):
                self.write_deferred()
            model = self.model
            was_in_transaction, model.in_transaction = model.in_transaction, True
            results.append((yield from self.call(inner_call, inner_real)))
            model.in_transaction = was_in_transaction
        return results

    def run_on_private_copy(self, steps):
        """Run calls that will be rolled back on a private copy of the model.

        Changes that the other connection makes in the meantime are applied to the copy.
        """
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
            before, own = deepcopy(self.model), private[0]
            yield
            for name in TRANSACTIONAL_STATE:
                _copy_changes(*(getattr(m, name) for m in (before, self.model, own)))

    def action(self, operation, real, jobs, may_skip=False, **arguments):
        """Apply a queryset method such as cancel(), allowing for the documented races.

        `may_skip` means that the real result doesn't reveal whether a job was busy.
        """
        names_by_result = {}
        busy = real.get("busy", ()) if isinstance(real, dict) else ()
        if may_skip and self.race_occurs(DocumentedRace.BUSY):
            return names_by_result
        if busy and self.record_observed_race(DocumentedRace.BUSY):
            names_by_result["busy"], jobs = (
                set(busy),
                [name for name in jobs if name not in busy],
            )
        parts = [jobs]
        if len(jobs) > 1 and self.race_occurs(DocumentedRace.PER_JOB_ACTION):
            early = [
                name
                for name in jobs
                if not self.race_occurs(DocumentedRace.PER_JOB_ACTION)
            ]
            late = [name for name in jobs if name not in early]
            # A follower is never retried before its predecessors, so don't split the
            # jobs in that case.
            if not (operation == "_retry_jobs" and self.any_follows(early, late)):
                parts = [early, late]
        for index, part in enumerate(parts):
            if index:
                yield
            result = self.apply_action(operation, part, arguments)
            if isinstance(result, tuple):
                return result
            for category, names in result.items():
                names_by_result[category] = (
                    names_by_result[category] | names
                    if category in names_by_result
                    else names
                )
        gone = real.get("gone", set()) if isinstance(real, dict) else set()
        if (
            gone
            and gone.isdisjoint(self.model.jobs)
            and self.record_observed_race(DocumentedRace.GONE)
        ):
            names_by_result["gone"] = gone
        return names_by_result

    def retry(self, real, jobs, keep_steps=True, **selection):
        """Retry jobs, including the followers that are cancelled during the call."""
        if keep_steps and selection.get("status") == "succeeded":
            return self.model.apply(call("retry", jobs=jobs, **selection))
        names, omitted = self.model._select_for_retry(jobs, keep_steps, **selection)
        followers, outdated_followers = self.model._plan_followers(names)
        stopped = self.model._find_stopped_followers(names)
        waiting = [job.name for job in self.model._get_jobs(stopped) if job.awaits_jobs]
        if names and self.race_occurs(DocumentedRace.RESUME_SELECTS_FIRST):
            yield
            late = self.model._get_jobs(waiting)
            followers |= {job.name for job in late if job.cancelled_for_predecessor}
        result = yield from self.action(
            "_retry_jobs",
            real,
            sorted(names | followers),
            keep_steps=keep_steps,
            resumed=followers,
        )
        return _add_omitted(result, omitted | outdated_followers)

    def resume(self, real, jobs, keep_steps=True):
        """Resume workflows, including the followers that are cancelled during the call."""
        workflow = self.model._get_workflow(jobs)
        to_retry, result = self.model._plan_resume(workflow)
        versions = {
            job.name: (job.round, job.continuations)
            for job in self.model._get_jobs(to_retry)
        }
        waiting = [
            job.name for job in self.model._get_jobs(workflow) if job.awaits_jobs
        ]
        if to_retry and self.race_occurs(DocumentedRace.RESUME_SELECTS_FIRST):
            yield
        names = [
            job.name
            for job in self.jobs
            if (job.round, job.continuations) == versions.get(job.name)
            or (job.name in waiting and job.cancelled_for_predecessor)
        ]
        if self.race_occurs(DocumentedRace.RESUME_SELECTS_FIRST):
            # The selected jobs are read once more, and some may no longer be able to start.
            still_startable, staying = self.model._plan_resume(workflow)
            names, result = (
                sorted(still_startable.intersection(names)),
                result | staying,
            )
        outdated = result.get("omitted", set())
        result |= yield from self.action(
            "_retry_jobs", real, names, keep_steps=keep_steps, resumed=names
        )
        result.pop("unfinished", None)
        return _add_omitted(result, outdated)

    def apply_action(self, operation, jobs, arguments):
        """Apply a queryset method to the given jobs, with no other call in between."""
        late = set()
        if operation == "cancel":
            running = {job.name for job in self.jobs if job.status == "running"}
            if running & set(jobs) and self.should_defer_write():
                late = running & set(jobs)
        immediate = [job_name for job_name in jobs if job_name not in late]
        result = self.model.apply(call(operation, jobs=immediate, **arguments))
        if late:
            self.deferred += [(name, partial(_cancel, **arguments)) for name in late]
            result["requested"] = late
        return result

    def any_follows(self, followers, predecessors):
        """Return whether any of the `followers` waits for one of the `predecessors`."""
        return any(
            _waits_for(follower, job)
            for follower in self.model._get_jobs(followers)
            for job in self.model._get_jobs(predecessors)
        )

    def dispatch(self, call_):
        before = deepcopy(self.model.jobs)
        result = self.model.apply(call_)
        if result[0] == "raises":
            return result
        for old in before.values():
            self.defer_or_undo_supersede(old)
        superseding = {spec["name"] for spec in _specs(call_) if spec.get("supersedes")}
        for name, outcome in [result] if call_.operation == "dispatch" else result:
            job = self.model.jobs[name]
            if outcome == "skipped" and self.race_occurs(
                DocumentedRace.UNCOUNTED_DUPLICATE
            ):
                job.suppressed -= 1
            if name in superseding and self.race_occurs(
                DocumentedRace.SUPERSEDE_AFTER_COMMIT
            ):
                self.deferred += [(old, partial(_supersede, job)) for old in before]
        return result

    def defer_or_undo_supersede(self, old):
        """If a dispatch superseded the job `old`, undo or defer that change where a
        race allows it.
        """
        job = self.model.jobs[old.name]
        is_marked = job.superseded_by not in (None, old.superseded_by)
        if not is_marked and (old.status, job.status) != ("pending", "cancelled"):
            return
        is_new = job.name not in self.old_jobs
        if self.race_occurs(
            DocumentedRace.BOTH_SURVIVE if is_new else DocumentedRace.STAYS_LOCKED
        ):
            self.model.jobs[job.name] = old
        elif is_marked and self.should_defer_write():
            newer = self.model.jobs[job.superseded_by]
            self.deferred.append((job.name, partial(_supersede, newer)))
            job.superseded_by = old.superseded_by
            job.rerun, job.next_arg = old.rerun, old.next_arg
            job.next_run_at = old.next_run_at

    def settle(self, real, outcomes):
        verdicts = []
        for outcome, verdict in zip(outcomes, real, strict=True):
            if verdicts and self.race_occurs(DocumentedRace.PER_JOB_ACTION):
                yield
            if verdict == "busy" and self.record_observed_race(
                DocumentedRace.WORKER_SKIPS_LOCKED
            ):
                verdicts.append(verdict)
            else:
                verdicts += self.model.settle([outcome])
        return verdicts

    def claim(self, real, limit=1, **arguments):
        runs = set()
        for early in range(min(limit, len(real) + 1)):
            if self.race_occurs(DocumentedRace.CLAIM_IN_PARTS):
                runs = self.claim_skipping_locked(
                    call("claim", **arguments, limit=early, started=real)
                )
                yield
                break
        rest = call("claim", **arguments, limit=limit - len(runs), started=real)
        return runs | self.claim_skipping_locked(rest)

    def claim_skipping_locked(self, call_):
        """Make a claim that skips locked jobs, by moving them to another queue temporarily."""
        unfinished = [job for job in self.jobs if job.status in UNFINISHED_STATUSES]
        locked = [
            (job, job.queue, job.expires_at)
            for job in unfinished
            if self.race_occurs(DocumentedRace.WORKER_SKIPS_LOCKED)
        ]
        for job, _, _ in locked:
            job.queue, job.expires_at = "locked", None
        result = self.model.apply(call_)
        for job, queue, expires_at in locked:
            job.queue, job.expires_at = queue, expires_at
        return result

    def apply_skipping_locked(self, call_, real):
        """Make a prune, renew or release call, which leaves locked jobs unchanged."""
        before = deepcopy(self.model.jobs)
        result = self.model.apply(call_)
        for name, job in before.items():
            if job == self.model.jobs.get(name) or not self.race_occurs(
                DocumentedRace.WORKER_SKIPS_LOCKED
            ):
                continue
            jobs = self.model.jobs | {name: job}
            self.model.jobs = {
                job_name: jobs[job_name] for job_name in before if job_name in jobs
            }
            if call_.operation == "prune":
                result[job.status] -= 1
            elif call_.operation == "renew":
                result["renewed"].remove(name)
                result.setdefault("busy", set()).add(name)
            else:
                result.remove(name)
        if call_.operation == "release":
            return result
        return {category: names for category, names in result.items() if names}


# Maps each single-job operation to (race, result) for the case that the job's row is locked.
_RESULTS_WHEN_LOCKED = {
    "job_retry": (DocumentedRace.BUSY, ("raises", "RetryRefused")),
    "claim_job": (DocumentedRace.WORKER_SKIPS_LOCKED, None),
    "progress": (DocumentedRace.WORKER_SKIPS_LOCKED, False),
    "record_step": (DocumentedRace.WORKER_SKIPS_LOCKED, "busy"),
}


def _copy_changes(before, after, target):
    """Apply the differences between two dictionaries to the dictionary `target`."""
    for key in before.keys() - after.keys():
        target.pop(key, None)
    for key, value in after.items():
        if value != before.get(key):
            target[key] = deepcopy(value)


def _specs(dispatch):
    arguments = dispatch.arguments
    stages = arguments.get("stages") or [arguments.get("specs", [arguments])]
    return [spec for stage in stages for spec in stage]


def _cancel(model, name, terminate=False):
    model.cancel([name], terminate)


def _supersede(newer, model, name):
    job = model.jobs[name]
    if job.concurrency_key != newer.concurrency_key:
        return
    if job.status == "running":
        job.superseded_by = newer.name
        job.withdraw_rerun()
    elif job.status == "pending":
        model.cancel([name])
        job.cancelled_for_newer = True


def _move_to_gone(result, name):
    """Return a resume's result in which this job is listed only as gone."""
    moved = {"gone": {name, *result.get("gone", ())}}
    for field, names in result.items():
        if isinstance(names, dict):
            others = {key: value for key, value in names.items() if key != name}
        else:
            others = names - {name}
        if others:
            moved.setdefault(field, others)
    return moved
