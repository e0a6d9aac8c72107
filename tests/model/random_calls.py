"""Generate random calls that are valid in the model's current state.

Only a few dedup ids, keys and groups are used, so that jobs collide. Each example
enables only some of the features but uses those often, so that they interact.
"""

from copy import deepcopy
from decimal import Decimal
from itertools import count

from hypothesis import strategies as st

from tests.model.reference import KEY_PERIODS, LOOP_LENGTH, UNFINISHED_STATUSES, call

# Maps each feature to the percentage of examples that enable it.
FEATURES = {
    "dedup": 60, "after": 45, "groups": 35, "concurrency": 35, "supersedes": 25, "rate": 25,
    "delay": 30, "expires": 30, "queues": 30, "tasks": 30, "details": 25, "waits": 40, "loops": 20,
    "shares": 30, "terminate": 50, "costs": 20, "live limits": 35, "unrepeatable": 25,
}  # fmt: skip
# Maps operations to the feature without which they aren't drawn.
REQUIRED_FEATURES = {
    "chain": "after",
    "give_turns": "shares",
    "context_each": "loops",
    **dict.fromkeys(["context_sleep", "context_wait_for", "job_signal"], "waits"),
    **dict.fromkeys(
        ["pause_key", "resume_key", "override", "reset", "set_cost"], "live limits"
    ),
}
# No duration is a whole number of minutes, so none ends exactly at the time of a call.
# See comparison.SECONDS_PER_STEP.
DURATIONS = [150, 930, 3630]
QUEUES = ["default", "other", "capped", "metered"]
# The relative probability of drawing each operation.
CALLER_WEIGHTS = {
    "dispatch": 12, "dispatch_many": 3, "chain": 2, "atomic": 12, "sleep": 4,
    "cancel": 4, "retry": 6, "change": 4, "force_release": 2, "run_now": 1, "remove": 2,
    "prune": 2, "pause": 2, "resume": 10, "wait": 1, "why": 1,
    "job_cancel": 1, "job_retry": 1, "job_wait": 1, "resume_jobs": 3, "job_resume": 2,
    "job_signal": 8, "pause_key": 7, "resume_key": 8, "override": 7, "reset": 4,
}  # fmt: skip
WORKER_WEIGHTS = {
    "claim": 22, "claim_job": 3, "settle": 18, "release": 3, "renew": 2, "progress": 1,
    "record_step": 4, "predecessors": 10, "cancel_requested": 1,
    "context_each": 16, "context_sleep": 12, "context_wait_for": 24, "give_turns": 16,
    "set_cost": 12, "may_call_task": 4,
}  # fmt: skip
TRANSACTION_WEIGHTS = CALLER_WEIGHTS | {
    "dispatch": 20, "dispatch_many": 5, "cancel": 18, "force_release": 8, "atomic": 5, "prune": 0,
}  # fmt: skip
# The job statuses that each operation applies to. If no job has such a status, the
# operation is drawn less often.
TARGET_STATUSES = {
    **dict.fromkeys(["cancel", "job_signal"], UNFINISHED_STATUSES),
    "force_release": ["running"],
    **dict.fromkeys(["resume_jobs", "job_resume"], ("failed", "cancelled")),
    **dict.fromkeys(
        ["retry", "job_retry", "prune"], ("succeeded", "failed", "cancelled")
    ),
    **dict.fromkeys(["claim", "claim_job", "change", "run_now"], ("pending",)),
}
# A Decimal is stored as typed JSON.
ARGUMENTS = [0, 1, Decimal("2.0")]
CHANGE_VALUES = {
    "arg": ARGUMENTS,
    "priority": [0, 1, -1],
    "delay": [0, *DURATIONS],
    "run_at": [*DURATIONS, -150],
    "queue": QUEUES,
    "max_attempts": [3],
    "limits": ["update", "reset"],
    "concurrency": [[], [("k", 1)], [("k", 2)], [("l", 1), ("k", 1)]],
    "rate": [
        [],
        [("r", 1, 930)],
        [("r", 2, 930)],
        [("r", 1, 150)],
        [("c", 10, 930, 4)],
    ],
}
OUTCOME_VALUES = {
    "Succeeded": [1, 2, 3, Decimal("4.0"), None],
    "Failed": [None],
    "RetryLater": [0, 930],
    "Snoozed": [150],
    "Cancelled": [None, "by the task"],
    "Released": ["unstarted", "stopped", "lost"],
}


class RandomCalls:
    """A generator of the random calls for one example.

    For each operation of the model, the method of the same name returns random
    arguments.
    """

    def __init__(self, features):
        self.features = features
        # The names of all jobs added so far, including those that were later deleted or
        # rolled back.
        self._added_names = []
        self._names, self._tokens = count(1), count(1)
        self._draw = self._model = self._operation = None
        # The job that most calls in the current transaction operate on.
        self._focus_job = None

    def draw_call(self, draw, model, weights=CALLER_WEIGHTS | WORKER_WEIGHTS):
        """Return a random call that is valid for `model`. `draw` draws a value from a strategy."""
        self._draw, self._model = draw, model
        self._added_names += [
            name for name in model.jobs if name not in self._added_names
        ]
        statuses = {job.status for job in model.jobs.values()}
        choices = []
        for operation in filter(self._is_possible, weights):
            has_no_target = operation in TARGET_STATUSES and statuses.isdisjoint(
                TARGET_STATUSES[operation]
            )
            choices += [operation] * (
                weights[operation] // 4 if has_no_target else weights[operation]
            )
        self._operation = self._one_of(choices)
        return call(self._operation, **getattr(self, self._operation)())

    def _is_possible(self, operation):
        model = self._model
        if REQUIRED_FEATURES.get(operation) not in (None, *self.features):
            return False
        if operation in ("dispatch", "dispatch_many", "chain", "atomic"):
            return True
        if operation == "resume":
            return bool(model.paused)
        if operation == "resume_key":
            return bool(model.key_pause_ends)
        if operation == "reset":
            return bool(model.overrides)
        if operation == "set_cost":
            return bool(self._rate_usage_of_runs())
        if operation.startswith("context_"):
            return bool(self._unsuspended_runs())
        if operation == "predecessors":
            return bool(self._runs_of_followers())
        if operation == "give_turns":
            return any(job.share for job in model.jobs.values())
        if operation in WORKER_WEIGHTS and not operation.startswith("claim"):
            return bool(model.runs)
        return bool(model.jobs)

    # --- Random values. Hypothesis shrinks towards the first choice.

    def _one_of(self, choices):
        return choices[self._draw(st.integers(0, len(choices) - 1))]

    def _maybe(self, times=1, out_of=2):
        """Return True with a probability of `times` / `out_of`."""
        return self._draw(st.integers(0, out_of - 1)) >= out_of - times

    def _maybe_use_feature(self, feature, times=1, out_of=2):
        return feature in self.features and self._maybe(times, out_of)

    def _random_job(self):
        """Return a random job name, preferring jobs that the current operation applies to."""
        if self._focus_job is not None and self._maybe(5, 6):
            return self._focus_job
        statuses = TARGET_STATUSES.get(self._operation, ())
        applicable = [
            job.name for job in self._model.jobs.values() if job.status in statuses
        ]
        return self._one_of(
            applicable if applicable and self._maybe(5, 6) else self._added_names
        )

    def _random_jobs(self):
        if self._maybe(1, 5):
            return list(self._model.jobs)
        return sorted({self._random_job() for _ in range(self._one_of([1, 1, 2]))})

    def _random_queue(self):
        return self._one_of(QUEUES)

    def _random_group(self):
        return self._one_of(["g", "h"])

    def _random_time(self):
        return self._model.now + self._one_of([*DURATIONS, -150])

    def _random_run(self, runs=None):
        """Return a random run, preferring runs that still hold their lease."""
        runs = runs or list(self._model.runs)
        leased = [run for run in runs if self._model._get_leased_job(run)]
        return self._one_of(leased if leased and self._maybe(3, 4) else runs)

    def _random_token(self):
        return self._model.runs[self._random_run()]

    def _random_step_name(self):
        # Steps, loops, sleeps and signals share these names, and must not affect each other.
        return self._one_of(["a", "a", "b"])

    def _random_end(self):
        if self._maybe(1, 4):
            return {"until": self._random_time()}
        return {"seconds": self._one_of([*DURATIONS, *DURATIONS, 0])}

    def _unsuspended_runs(self):
        return [
            run for run in self._model.runs if run not in self._model.suspended_runs
        ]

    def _rate_usage_of_runs(self):
        return [u for u in self._model.rate_usage if u.run in self._model.runs]

    def _random_key(self):
        """Return the key of a job's limit or task, or one that future jobs may have."""
        jobs = self._model.jobs.values()
        keys = [limit.key for job in jobs for limit in job.limits]
        if self._maybe(1, 3) or not keys:
            keys = [*(job.task_key for job in jobs), "k"]
        return self._one_of(keys)

    def _random_period(self, key):
        """Return the argument `per`. It may be missing or wrong."""
        if self._maybe(1, 4):
            return self._one_of([{}, {}, {"per": 150}])
        return {"per": self._one_of(KEY_PERIODS.get(key, [None])) or 0}

    def _runs_of_followers(self):
        jobs = self._model.jobs.values()
        return [(j.name, j.claims) for j in jobs if j.status == "running" and j.after]

    # --- Dispatching

    def dispatch(self, earlier=()):
        spec = {"name": next(self._names), "arg": self._one_of(ARGUMENTS)}
        if self._maybe_use_feature("tasks", 2, 3):
            spec["task"] = self._one_of(["fleeting", "derived"])
        if self._maybe_use_feature("delay", 1, 3):
            spec["task"] = "delayed"
        if self._maybe_use_feature("shares", 1, 3):
            spec["task"] = "shared"
        if self._maybe_use_feature("shares", 2, 3):
            spec["share"] = self._one_of([("s", 1), ("t", 1), ("t", 3)])
        if self._maybe_use_feature("unrepeatable", 2, 3):
            spec["task"] = "unrepeatable"
        if self._maybe_use_feature("queues"):
            spec["queue"] = self._random_queue()
        if self._maybe_use_feature("dedup", 4, 5):
            spec["dedup"] = self._random_dedup()
        if self._maybe_use_feature("delay"):
            is_delay = self._maybe()
            spec |= (
                {"delay": self._one_of([0, *DURATIONS])}
                if is_delay
                else {"run_at": self._random_time()}
            )
        if self._maybe_use_feature("expires"):
            # With 65 seconds, the next call can claim the job less than ten seconds
            # before it expires.
            seconds = self._one_of([*DURATIONS, 65])
            is_instant = self._maybe(1, 4)
            at = self._model.now + seconds
            spec |= {"expires_at": at} if is_instant else {"expires": seconds}
        if self._maybe_use_feature("details"):
            spec["priority"] = self._one_of([1, -1])
        if self._maybe_use_feature("details", 1, 4):
            spec |= {"max_attempts": 3, "meta": {"a": int(spec["arg"])}, "timeout": 30}
        holder = self._added_names and self._model.jobs.get(self._random_job())
        if holder and holder.dedup_id and self._maybe(3 if self._focus_job else 2, 4):
            dedup = self._random_dedup() | {"id": holder.dedup_id}
            if holder.status == "running" and self._maybe():
                dedup["rerun"] = True
            if holder.dedup_ttl and self._maybe():
                dedup |= {"ttl": holder.dedup_ttl, "extend": True}
            spec |= {"task": holder.task, "queue": holder.queue, "dedup": dedup}
            run = holder.name, holder.claims
            is_alone = self._operation == "dispatch"
            if is_alone and run in self._model.runs and self._maybe(1, 4):
                spec["by"] = run
        return spec | self._random_limits() | self._random_dependencies(earlier)

    def _random_dedup(self):
        dedup = {"id": self._one_of(["id0", "id1", "id2"])}
        if self._maybe(1, 3):
            dedup["ttl"] = self._one_of(DURATIONS)
        if self._maybe(1, 3):
            dedup["until"] = self._one_of(["finished", "removed"])
        needs = {"rerun": "id", "replace": "id", "postpone": "replace", "extend": "ttl"}
        for flag, needed in needs.items():
            if needed in dedup and self._maybe():
                dedup[flag] = True
        if self._maybe(1, 3):
            dedup["debounce"] = True
        if dedup.keys() & {"debounce", "postpone"} and self._maybe():
            dedup["max_delay"] = self._one_of(DURATIONS)
        return dedup

    def _random_limits(self):
        spec = {}
        supersedes = self._maybe_use_feature("supersedes")
        if supersedes or self._maybe_use_feature("concurrency", 3, 4):
            keys = self._one_of([["k"], ["k"], ["k"], ["l"], ["k", "l"], ["l", "k"]])
            spec["concurrency"] = [(key, self._one_of([1, 1, 2])) for key in keys]
        if supersedes:
            spec["supersedes"] = True
        if self._maybe_use_feature("rate", 2, 3):
            periods = self._one_of([[930], [930], [150], [150, 930]])
            spec["rate"] = [("r", self._one_of([1, 1, 2]), per) for per in periods]
        if "rate" in spec and self._maybe_use_feature("live limits", 1, 4):
            spec["rate"] = [("k", 2, 930)]  # One pause covers both limits of this key.
        if self._maybe_use_feature("costs", 4, 5):
            cost = self._one_of([4, 1, 3, 6, 10])
            spec["rate"] = [*spec.get("rate", ()), ("c", 10, 930, cost)]
        return spec

    def _random_dependencies(self, earlier):
        spec = {}
        if self._maybe_use_feature("groups"):
            spec["group"] = self._random_group()
        choices = [*earlier, *earlier, *self._model.jobs, *self._added_names[-3:]]
        if "groups" in self.features:
            choices += ["g", "h"] * (1 + len(choices) // 4)
        if choices and self._maybe_use_feature("after"):
            spec["after"] = [
                self._one_of(choices) for _ in range(self._one_of([1, 1, 2]))
            ]
            if self._maybe(1, 3):
                spec["even_if_failed"] = True
        elif self._maybe_use_feature("groups", 1, 3):
            spec["after_group"] = self._random_group()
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
            # `after_group` can't be combined with `after`.
            spec.pop("after_group", None)
        return {"stages": stages}

    # --- Other operations available to user code

    def atomic(self):
        # Apply each call to a copy of the model, so that the next call is drawn for the
        # resulting state.
        draw, model, calls = self._draw, deepcopy(self._model), []
        is_savepoint, model.in_transaction = model.in_transaction, True
        if model.jobs and not is_savepoint:
            running = [
                job.name for job in model.jobs.values() if job.status == "running"
            ]
            self._focus_job = self._one_of(
                running if running and self._maybe(3, 4) else list(model.jobs)
            )
        weights = TRANSACTION_WEIGHTS | ({"atomic": 0} if is_savepoint else {})
        for _ in range(self._one_of([1, 2, 2, 3, 3, 4])):
            calls.append(self.draw_call(draw, model, weights))
            model.apply(calls[-1])
            self._added_names += [
                name for name in model.jobs if name not in self._added_names
            ]
        self._focus_job = self._focus_job if is_savepoint else None
        return {"calls": calls, "commit": not self._maybe(1, 4)}

    def sleep(self):
        return {"seconds": self._one_of([120, 900, 1200, 1800, 3600])}

    def run_now(self):
        return {"jobs": self._random_jobs()}

    remove = wait = run_now

    def retry(self):
        options = self._random_restart()
        if self._maybe(1, 3):
            options["outdated"] = True
        if self._maybe(1, 3):
            options["by_id"] = False
        if self._maybe(1, 4):
            options["status"] = self._one_of(["failed", "cancelled", "succeeded"])
        return {"jobs": self._random_jobs(), **options}

    def _random_restart(self):
        return {"keep_steps": False} if self._maybe(1, 3) else {}

    def cancel(self):
        return {"jobs": self._random_jobs(), **self._random_termination()}

    def _random_termination(self):
        return {"terminate": True} if self._maybe_use_feature("terminate", 2, 3) else {}

    def resume_jobs(self):
        return {"jobs": self._random_jobs(), **self._random_restart()}

    def change(self):
        names = self._one_of(
            [*([name] for name in CHANGE_VALUES), ["arg", "queue", "delay"]]
        )
        values = {name: self._one_of(CHANGE_VALUES[name]) for name in names}
        if "run_at" in values:
            values["run_at"] += self._model.now
        if "arg" in values and self._maybe(2, 3):
            values["keep_steps"] = self._maybe()
        return {"jobs": self._random_jobs(), **values}

    def force_release(self):
        jobs = self._random_jobs()
        return {"jobs": jobs} | ({"claims": {jobs[0]: 1}} if self._maybe(1, 4) else {})

    def prune(self):
        return self._one_of([{}, {}, {}, {"queue": "default"}, {"dry_run": True}])

    def pause(self):
        queue = self._one_of([job.queue for job in self._model.jobs.values()])
        return {"queue": queue} | (self._random_end() if self._maybe(2, 3) else {})

    def resume(self):
        return {"queue": self._one_of([*sorted(self._model.paused), "default"])}

    def pause_key(self):
        return {"key": self._random_key()} | (
            self._random_end() if self._maybe() else {}
        )

    def resume_key(self):
        return {"key": self._one_of(sorted(self._model.key_pause_ends))}

    def override(self):
        key = self._random_key()
        limit = self._one_of([3, 7, 20] if key == "c" else [1, 1, 2, 3])
        return {"key": key, "limit": limit, **self._random_period(key)}

    def reset(self):
        key = self._one_of([key for key, _ in self._model.overrides])
        return {"key": key} | (self._random_period(key) if self._maybe() else {})

    def why(self):
        return {"job": self._random_job()}

    job_wait = why

    def job_cancel(self):
        return {"job": self._random_job(), **self._random_termination()}

    def job_retry(self):
        return {"job": self._random_job(), **self._random_restart()}

    job_resume = job_retry

    def job_signal(self):
        value = self._one_of([*ARGUMENTS, None])
        return {
            "job": self._random_job(),
            "name": self._random_step_name(),
            "value": value,
        }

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
        return {"token": next(self._tokens), "job": self._random_job()}

    def give_turns(self):
        return {}

    def settle(self):
        outcomes = []
        for run in sorted({self._random_run() for _ in range(self._one_of([1, 1, 3]))}):
            # A suspended run has another outcome if it times out, for example.
            if run in self._model.suspended_runs and self._maybe(7, 8):
                outcomes.append((run, "Suspended", None))
                continue
            name = self._one_of(["Succeeded", "Succeeded", "Failed", *OUTCOME_VALUES])
            outcomes.append((run, name, self._one_of(OUTCOME_VALUES[name])))
        return {"outcomes": outcomes}

    def release(self):
        token, jobs = self._random_token(), self._model.jobs.values()
        terminated = [j.name for j in jobs if j.token == token and j.must_terminate]
        if terminated and self._maybe(2, 3):
            return {"token": token, "how": "terminated", "jobs": terminated}
        if self._maybe_use_feature("terminate", 1, 5):
            return {"token": token, "how": "neighbour terminated"}
        how = self._one_of(["stopped", "unstarted", "died", "died alone"])
        return {"token": token, "how": how}

    def may_call_task(self):
        return {"run": self._random_run()}

    def renew(self):
        return {"token": self._random_token()}

    cancel_requested = renew

    def progress(self):
        return {"run": self._random_run(), "value": self._one_of([1, 2])}

    def set_cost(self):
        usage = self._one_of(self._rate_usage_of_runs())
        key = "l" if self._maybe(1, 10) else usage.key
        return {"run": usage.run, "key": key, "cost": self._one_of([0, 0, 1, 2, 5, 12])}

    def record_step(self):
        return {"run": self._random_run(), "step": self._random_step_name()}

    def context_each(self):
        return {
            "run": self._random_run(self._unsuspended_runs()),
            "name": self._random_step_name(),
            "count": self._one_of([0, 1, 2, 3, 4, LOOP_LENGTH]),
            "then": self._one_of(["shutdown", "error", "kill"]),
        }

    def context_sleep(self):
        run = self._random_run(self._unsuspended_runs())
        return {"run": run, "name": self._random_step_name(), **self._random_end()}

    context_wait_for = context_sleep

    def predecessors(self):
        return {"run": self._one_of(self._runs_of_followers())}


class SeededCalls(RandomCalls):
    """RandomCalls that draws from a random.Random instead of from Hypothesis."""

    def _one_of(self, choices):
        return self._draw.choice(choices)

    def _maybe(self, times=1, out_of=2):
        return self._draw.randrange(out_of) < times
