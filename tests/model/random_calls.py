"""Draw random calls that suit the state of the model.

There are few ids, keys and groups, so that jobs collide. Each example uses only some of the
features, but those often, so that they meet each other.
"""

from copy import deepcopy
from itertools import count

from hypothesis import strategies as st

from tests.model.reference import UNFINISHED, call

# Each with the percentage of examples that use it.
FEATURES = {
    "dedup": 60, "after": 45, "groups": 35, "concurrency": 35, "supersedes": 25, "rate": 25,
    "delay": 30, "expires": 30, "queues": 30, "tasks": 30, "details": 25,
}  # fmt: skip
# No duration is whole minutes, so it never ends exactly at a call: see comparison.TICK.
DURATIONS = [150, 930, 3630]
QUEUES = ["default", "other", "capped", "metered"]
# Verbs with their weights.
CALLERS = {
    "dispatch": 12, "dispatch_many": 3, "chain": 2, "atomic": 12, "sleep": 4,
    "cancel": 4, "retry": 6, "change": 4, "force_release": 2, "run_now": 1, "remove": 2,
    "prune": 2, "pause": 1, "resume": 10, "wait": 1, "why": 1,
    "job_cancel": 1, "job_retry": 1, "job_wait": 1,
}  # fmt: skip
WORKERS = {
    "claim": 22, "claim_job": 3, "settle": 18, "release": 3, "renew": 2, "progress": 1,
    "record_step": 4, "predecessors": 10, "cancel_requested": 1,
}  # fmt: skip
IN_TRANSACTION = CALLERS | {
    "dispatch": 20, "dispatch_many": 5, "cancel": 18, "force_release": 8, "atomic": 5, "prune": 0,
}  # fmt: skip
# The status of the jobs that a verb is for. Without such a job, the verb is drawn less often.
STATUSES = {
    "cancel": UNFINISHED,
    "force_release": ["running"],
    **dict.fromkeys(
        ["retry", "job_retry", "prune"], ("succeeded", "failed", "cancelled")
    ),
    **dict.fromkeys(["claim", "claim_job", "change", "run_now"], ("pending",)),
}
CHANGES = {
    "arg": [0, 1, 2],
    "priority": [0, 1, -1],
    "delay": [0, *DURATIONS],
    "run_at": [*DURATIONS, -150],
    "queue": QUEUES,
    "max_attempts": [3],
}
OUTCOMES = {
    "Succeeded": [1, 2, 3, 4, None],
    "Failed": [None],
    "RetryLater": [0, 930],
    "Snoozed": [150],
    "Cancelled": [None, "by the task"],
    "Released": ["unstarted", "stopped", "lost"],
}


class RandomCalls:
    """The calls of one example. The method of each verb returns its arguments, or None."""

    def __init__(self, features):
        self.features = features
        # The names of all jobs that were added, including those removed or rolled back since.
        self._added = []
        self._names, self._tokens = count(1), count(1)
        self._draw = self._model = self._verb = None
        # The job that most calls of the current transaction are about.
        self._focus = None

    def next(self, draw, model, verbs=CALLERS | WORKERS):
        """Return a call that can be made to this model. `draw`: returns a value of a strategy."""
        self._draw, self._model = draw, model
        self._added += [name for name in model.jobs if name not in self._added]
        statuses = {job.status for job in model.jobs.values()}
        choices = []
        for verb in filter(self._is_possible, verbs):
            is_idle = verb in STATUSES and statuses.isdisjoint(STATUSES[verb])
            choices += [verb] * (verbs[verb] // 4 if is_idle else verbs[verb])
        self._verb = self._one_of(choices)
        return call(self._verb, **getattr(self, self._verb)())

    def _is_possible(self, verb):
        model = self._model
        if verb in ("dispatch", "dispatch_many", "chain"):
            return verb != "chain" or "after" in self.features
        if verb == "resume":
            return bool(model.paused)
        if verb == "atomic":
            return True
        if verb == "predecessors":
            return bool(self._runs_of_followers())
        if verb in WORKERS and not verb.startswith("claim"):
            return bool(model.runs)
        return bool(model.jobs)

    # --- Values. Hypothesis shrinks towards the first choice.

    def _one_of(self, choices):
        return choices[self._draw(st.integers(0, len(choices) - 1))]

    def _maybe(self, times=1, out_of=2):
        return self._draw(st.integers(0, out_of - 1)) >= out_of - times

    def _uses(self, feature, times=1, out_of=2):
        return feature in self.features and self._maybe(times, out_of)

    def _job(self):
        """Return the name of a job, mostly of one that the verb is for."""
        if self._focus is not None and self._maybe(5, 6):
            return self._focus
        statuses = STATUSES.get(self._verb, ())
        suited = [
            job.name for job in self._model.jobs.values() if job.status in statuses
        ]
        return self._one_of(suited if suited and self._maybe(5, 6) else self._added)

    def _jobs(self):
        if self._maybe(1, 5):
            return list(self._model.jobs)
        return sorted({self._job() for _ in range(self._one_of([1, 1, 2]))})

    def _queue(self):
        return self._one_of(QUEUES)

    def _group(self):
        return self._one_of(["g", "h"])

    def _time(self):
        return self._model.now + self._one_of([*DURATIONS, -150])

    def _run(self):
        """Return a run, mostly one that has its lease."""
        runs = list(self._model.runs)
        leased = [run for run in runs if self._model._leased(run)]
        return self._one_of(leased if leased and self._maybe(3, 4) else runs)

    def _token(self):
        return self._model.runs[self._run()]

    def _runs_of_followers(self):
        jobs = self._model.jobs.values()
        return [(j.name, j.claims) for j in jobs if j.status == "running" and j.after]

    # --- Dispatching

    def dispatch(self, earlier=()):
        spec = {"name": next(self._names), "arg": self._one_of([0, 1, 2])}
        if self._uses("tasks", 2, 3):
            spec["task"] = self._one_of(["fleeting", "derived"])
        if self._uses("queues"):
            spec["queue"] = self._queue()
        if self._uses("dedup", 4, 5):
            spec["dedup"] = self._dedup()
        if self._uses("delay"):
            is_delay = self._maybe()
            spec |= (
                {"delay": self._one_of(DURATIONS)}
                if is_delay
                else {"run_at": self._time()}
            )
        if self._uses("expires"):
            # 65: the next call may claim the job less than ten seconds before its expiry.
            seconds = self._one_of([*DURATIONS, 65])
            is_instant = self._maybe(1, 4)
            at = self._model.now + seconds
            spec |= {"expires_at": at} if is_instant else {"expires": seconds}
        if self._uses("details"):
            spec["priority"] = self._one_of([1, -1])
        if self._uses("details", 1, 4):
            spec |= {"max_attempts": 3, "meta": {"a": spec["arg"]}, "timeout": 30}
        holder = self._added and self._model.jobs.get(self._job())
        if holder and holder.dedup_id and self._maybe(3 if self._focus else 2, 4):
            dedup = self._dedup() | {"id": holder.dedup_id}
            if holder.status == "running" and self._maybe():
                dedup["rerun"] = True
            if holder.dedup_ttl and self._maybe():
                dedup |= {"ttl": holder.dedup_ttl, "extend": True}
            spec |= {"task": holder.task, "queue": holder.queue, "dedup": dedup}
        return spec | self._limits() | self._dependencies(earlier)

    def _dedup(self):
        dedup = {"id": self._one_of(["id0", "id1", "id2"])}
        if self._maybe(1, 3):
            dedup["ttl"] = self._one_of(DURATIONS)
        if self._maybe(1, 3):
            dedup["until"] = self._one_of(["finished", "removed"])
        needs = {"rerun": "id", "replace": "id", "postpone": "replace", "extend": "ttl"}
        for flag, needed in needs.items():
            if needed in dedup and self._maybe():
                dedup[flag] = True
        return dedup

    def _limits(self):
        spec = {}
        supersedes = self._uses("supersedes")
        if supersedes or self._uses("concurrency", 3, 4):
            keys = self._one_of([["k"], ["k"], ["k"], ["l"], ["k", "l"], ["l", "k"]])
            spec["concurrency"] = [(key, self._one_of([1, 1, 2])) for key in keys]
        if supersedes:
            spec["supersedes"] = True
        if self._uses("rate", 2, 3):
            periods = self._one_of([[930], [930], [150], [150, 930]])
            spec["rate"] = [("r", self._one_of([1, 1, 2]), per) for per in periods]
        return spec

    def _dependencies(self, earlier):
        spec = {}
        if self._uses("groups"):
            spec["group"] = self._group()
        choices = [*earlier, *earlier, *self._model.jobs, *self._added[-3:]]
        if "groups" in self.features:
            choices += ["g", "h"] * (1 + len(choices) // 4)
        if choices and self._uses("after"):
            spec["after"] = [
                self._one_of(choices) for _ in range(self._one_of([1, 1, 2]))
            ]
            if self._maybe(1, 3):
                spec["even_if_failed"] = True
        elif self._uses("groups", 1, 3):
            spec["after_group"] = self._group()
        return spec

    def dispatch_many(self):
        specs = []
        for _ in range(self._one_of([2, 3, 4])):
            specs.append(self.dispatch([spec["name"] for spec in specs]))
        return {"specs": specs}

    def chain(self):
        sizes = self._one_of([[1, 1], [1, 1, 1], [2, 1], [1, 2, 1]])
        stages = [[self.dispatch() for _ in range(size)] for size in sizes]
        for spec in (spec for stage in stages[1:] for spec in stage):
            spec.pop("after_group", None)  # a follower can't have it
        return {"stages": stages}

    # --- Other verbs of callers

    def atomic(self):
        # Later calls are drawn for the state that the earlier ones leave.
        draw, model, calls = self._draw, deepcopy(self._model), []
        is_savepoint, model.in_transaction = model.in_transaction, True
        if model.jobs and not is_savepoint:
            running = [
                job.name for job in model.jobs.values() if job.status == "running"
            ]
            self._focus = self._one_of(
                running if running and self._maybe(3, 4) else list(model.jobs)
            )
        verbs = IN_TRANSACTION | ({"atomic": 0} if is_savepoint else {})
        for _ in range(self._one_of([1, 2, 2, 3, 3, 4])):
            calls.append(self.next(draw, model, verbs))
            model.apply(calls[-1])
            self._added += [name for name in model.jobs if name not in self._added]
        self._focus = self._focus if is_savepoint else None
        return {"calls": calls, "commit": not self._maybe(1, 4)}

    def sleep(self):
        return {"seconds": self._one_of([120, 900, 1200, 1800, 3600])}

    def cancel(self):
        return {"jobs": self._jobs()}

    retry = run_now = remove = wait = cancel

    def change(self):
        names = self._one_of([*([name] for name in CHANGES), ["arg", "queue", "delay"]])
        values = {name: self._one_of(CHANGES[name]) for name in names}
        if "run_at" in values:
            values["run_at"] += self._model.now
        return {"jobs": self._jobs(), **values}

    def force_release(self):
        jobs = self._jobs()
        return {"jobs": jobs} | ({"claims": {jobs[0]: 1}} if self._maybe(1, 4) else {})

    def prune(self):
        return self._one_of([{}, {}, {}, {"queue": "default"}, {"dry_run": True}])

    def pause(self):
        return {"queue": self._one_of([job.queue for job in self._model.jobs.values()])}

    def resume(self):
        return {"queue": self._one_of([*sorted(self._model.paused), "default"])}

    def job_cancel(self):
        return {"job": self._job()}

    job_retry = job_wait = why = job_cancel

    # --- Workers

    def claim(self):
        jobs = self._model.jobs.values()
        queues = sorted({job.queue for job in jobs})
        queues = self._one_of([queues, queues[::-1], queues[:1], queues[-1:]])
        claim = {"token": next(self._tokens), "queues": queues}
        if self._maybe():
            claim["limit"] = self._one_of([2, 10])
        if (
            any(job.suspect and job.status == "pending" for job in jobs)
            and self._maybe()
        ):
            claim["alone"] = True
        return claim

    def claim_job(self):
        return {"token": next(self._tokens), "job": self._job()}

    def settle(self):
        outcomes = []
        for run in sorted({self._run() for _ in range(self._one_of([1, 1, 3]))}):
            name = self._one_of(["Succeeded", "Succeeded", "Failed", *OUTCOMES])
            outcomes.append((run, name, self._one_of(OUTCOMES[name])))
        return {"outcomes": outcomes}

    def release(self):
        how = self._one_of(["stopped", "unstarted", "died", "died alone"])
        return {"token": self._token(), "how": how}

    def renew(self):
        return {"token": self._token()}

    cancel_requested = renew

    def progress(self):
        return {"run": self._run(), "value": self._one_of([1, 2])}

    def record_step(self):
        return {"run": self._run(), "step": self._one_of(["a", "b"])}

    def predecessors(self):
        return {"run": self._one_of(self._runs_of_followers())}
