"""Scenarios for pairs.py in which features interact.

Jobs named 7 and higher are added by the two concurrent calls rather than by the setup.
"""

from itertools import combinations_with_replacement, product

from tests.model.pairs import CHECK_FOLLOWERS, Scenario
from tests.model.random_calls import WORKER_WEIGHTS
from tests.model.reference import call


def dispatch(name, **options):
    return call("dispatch", name=name, **options)


def claim(token=9, **options):
    return call("claim", token=token, queues=["default"], **options)


def settle(job, outcome="Succeeded", value=None):
    value = job if outcome == "Succeeded" else value
    return call("settle", outcomes=[((job, 1), outcome, value)])


def atomic(*calls, commit=True):
    return call("atomic", calls=list(calls), commit=commit)


def claim_and_settle(job, outcome="Succeeded"):
    return [call("claim_job", token=job, job=job), settle(job, outcome)]


def _setups_by_state(first):
    """Map each state to the calls that bring the job from the dispatch call `first` into it."""
    return {
        "pending": [first],
        "running": [first, claim(1)],
        "lost": [first, claim(1), call("sleep", seconds=3600)],
        "finished": [first, *claim_and_settle(1), call("sleep", seconds=3600)],
    }


# For each state of job 1, the calls that can act on the job concurrently.
COMPETING_CALLS = {
    "pending": {
        "claim": claim(),
        "cancel": call("cancel", jobs=[1]),
        "change": call("change", jobs=[1], arg=7, delay=150),
        "move": call("change", jobs=[1], queue="other"),
        "remove": call("remove", jobs=[1]),
    },
    "running": {
        "success": settle(1),
        "failure": settle(1, "Failed"),
        "retry_later": settle(1, "RetryLater", 930),
        "release": call("release", token=1, how="stopped"),
        "force_release": call("force_release", jobs=[1]),
        "cancel": call("cancel", jobs=[1]),
        "renew": call("renew", token=1),
        "step": call("record_step", run=(1, 1), step="a"),
    },
    "lost": {"claim": claim()},
    "finished": {
        "retry": call("retry", jobs=[1]),
        "remove": call("remove", jobs=[1]),
        "prune": call("prune"),
    },
}
DEDUP_RULES = {
    "skip": {},
    "replace": {"replace": True},
    "postpone": {"replace": True, "postpone": True},
    "rerun": {"rerun": True, "replace": True},
    "debounce": {"debounce": True},
    "extend": {"ttl": 930, "until": "finished", "extend": True},
}


def _duplicate(name, rule, **options):
    dedup = {"id": "a", **DEDUP_RULES[rule]}
    delay = 150 * name if rule in ("postpone", "debounce") else 0
    return dispatch(name, arg=name, delay=delay, dedup=dedup, **options)


def _dedup():
    holder = dispatch(1, dedup={"id": "a", "ttl": 930, "until": "finished"})
    states = {"free": [], **_setups_by_state(holder)}
    del states["lost"]
    rules = combinations_with_replacement(DEDUP_RULES, 2)
    for state, (rule1, rule2) in product(states, rules):
        pair = _duplicate(8, rule1), _duplicate(9, rule2)
        yield f"{state}-{rule1}-{rule2}", Scenario(states[state], *pair)
    for (state, setup), rule in product(_setups_by_state(holder).items(), DEDUP_RULES):
        for name, competing_call in COMPETING_CALLS[state].items():
            yield (
                f"{state}-{rule}-{name}",
                Scenario(setup, _duplicate(8, rule), competing_call),
            )


def _restarts():
    """A duplicate that asks for no rerun meets a running job that won't do its work."""
    running = [dispatch(1, dedup={"id": "a"}), claim(1)]
    cancel, plain = call("cancel", jobs=[1]), _duplicate(8, "skip")
    cases = {
        "running": (running, plain),
        "stopping": ([*running, cancel], plain),
        "cancel_first": (running, atomic(cancel, plain)),
        "replaced": (running, _duplicate(8, "replace")),
        "echo": (running, dispatch(8, dedup={"id": "a"}, by=(1, 1))),
    }
    competing_calls = COMPETING_CALLS["running"] | {
        rule: _duplicate(9, rule) for rule in ("skip", "replace")
    }
    for (case, (setup, first)), name in product(cases.items(), competing_calls):
        yield f"{case}-{name}", Scenario(setup, first, competing_calls[name])


def _debounce():
    """The holder's backoff ends between the due times of the two duplicates."""
    holder = dispatch(1, dedup={"id": "a"}, max_attempts=3)
    setup = [holder, claim(1), settle(1, "RetryLater", 1300)]
    competing_calls = COMPETING_CALLS["pending"] | {
        "debounce": _duplicate(9, "debounce"),
        "run_now": call("run_now", jobs=[1]),
    }
    for name, competing_call in competing_calls.items():
        yield (
            f"backoff-{name}",
            Scenario(setup, _duplicate(8, "debounce"), competing_call),
        )
    failing = settle(1, "RetryLater", 1300)
    yield "running-retry_later", Scenario(setup[:2], _duplicate(8, "debounce"), failing)


def _replace_with_key(name, key):
    return _duplicate(name, "replace", concurrency=[(key, 1)])


def _keys():
    setup = [_replace_with_key(1, "k")]
    same, other = _replace_with_key(8, "k"), _replace_with_key(9, "l")
    yield "same-other", Scenario(setup, same, other)
    yield "other-claim", Scenario(setup, other, claim())
    full = [dispatch(2, concurrency=[("l", 1)]), claim(2), *setup]
    yield "full-claim", Scenario(full, other, claim())
    yield "full-success", Scenario(full, other, settle(2))
    derived = [dispatch(1, task="derived", arg=1)]
    change = call("change", jobs=[1], arg=2)
    yield "change-old_id", Scenario(derived, change, dispatch(8, task="derived", arg=1))
    yield "change-new_id", Scenario(derived, change, dispatch(8, task="derived", arg=2))


def _superseding_dispatch(name):
    return dispatch(name, concurrency=[("k", 1)], supersedes=True)


def _supersedes():
    older = dispatch(1, dedup={"id": "a"}, concurrency=[("k", 1)])
    for state, setup in _setups_by_state(older).items():
        competing_calls = COMPETING_CALLS[state] | {
            "supersedes": _superseding_dispatch(9),
            "replace": _replace_with_key(9, "l"),
            "rerun": _duplicate(9, "rerun"),
        }
        for name, competing_call in competing_calls.items():
            yield (
                f"{state}-{name}",
                Scenario(setup, _superseding_dispatch(8), competing_call),
            )
    setup, arriving = [_replace_with_key(1, "l")], _replace_with_key(9, "k")
    yield "arriving", Scenario(setup, _superseding_dispatch(8), arriving)


def _actions():
    for state, setup in _setups_by_state(dispatch(1, concurrency=[("k", 1)])).items():
        for (first_name, first), (second_name, second) in product(
            COMPETING_CALLS[state].items(), repeat=2
        ):
            is_user_action = first_name in (
                "cancel",
                "change",
                "remove",
                "retry",
                "force_release",
            )
            if is_user_action:
                yield (
                    f"{state}-{first_name}-{second_name}",
                    Scenario(setup, first, second),
                )


def _termination():
    """Yield scenarios in which job 1 is asked to terminate, or its supervisor ends it."""
    terminate = call("cancel", jobs=[1], terminate=True)
    end = call("release", token=1, how="terminated", jobs=[1])
    key = {"concurrency": [("k", 1)]}
    setups = _setups_by_state(dispatch(1, dedup={"id": "a"}, **key))
    requests = {
        "rerun": _duplicate(9, "rerun"),
        "supersedes": _superseding_dispatch(9),
        "terminate": terminate,
    }
    for state, setup in setups.items():
        for name, competing_call in (COMPETING_CALLS[state] | requests).items():
            yield f"{state}-{name}", Scenario(setup, terminate, competing_call)
    requested = [*setups["running"], terminate, dispatch(2, **key)]
    competing_calls = requests | {
        "cancel": call("cancel", jobs=[1]),
        "force_release": call("force_release", jobs=[1]),
        "retry": call("retry", jobs=[1]),
        "claim": claim(),
    }
    for name, competing_call in competing_calls.items():
        yield f"end-{name}", Scenario(requested, competing_call, end)
    rerun = [*requested, _duplicate(3, "rerun"), call("cancel", jobs=[2]), end]
    yield "rerun-cancel-claim", Scenario(rerun, call("cancel", jobs=[1]), claim())
    yield "rerun-terminate-claim", Scenario(rerun, terminate, claim())


def _chains():
    chain = [dispatch(1, dedup={"id": "a"}), dispatch(2, after=[1])]
    takeover = [dispatch(3, dedup={"id": "a"}), *claim_and_settle(3)]
    ended = {
        "failed": [*chain, *claim_and_settle(1, "Failed"), CHECK_FOLLOWERS],
        "succeeded": [*chain, *claim_and_settle(1), *claim_and_settle(2)],
    }
    ended |= {
        f"{name}_without_id": [*setup, *takeover] for name, setup in ended.items()
    }
    retry = call("retry", jobs=[1, 2])
    competing_calls = {
        "check": CHECK_FOLLOWERS,
        "claim": claim(limit=2),
        "retry": retry,
        "dispatch": _duplicate(9, "skip"),
        "remove": call("remove", jobs=[1]),
    }
    for state, (name, competing_call) in product(ended, competing_calls.items()):
        yield f"{state}-retry-{name}", Scenario(ended[state], retry, competing_call)
    for state in ("failed", "succeeded"):
        unchecked = [*chain, *claim_and_settle(1, state.title())]
        yield f"just_{state}-retry-check", Scenario(unchecked, retry, CHECK_FOLLOWERS)
    for state, setup in _setups_by_state(dispatch(1, task="fleeting")).items():
        setup = _setups_by_state(dispatch(1))[state] if state == "finished" else setup
        for name, competing_call in COMPETING_CALLS[state].items():
            yield (
                f"{state}-follow-{name}",
                Scenario(setup, dispatch(8, after=[1]), competing_call),
            )


def _followers():
    """Yield scenarios in which job 2 waits for job 1, either directly or through its group."""
    for kind, after in {"job": 1, "group": "g"}.items():
        first, follower = dispatch(1, group="g"), dispatch(2, after=[after])
        old = [first, *claim_and_settle(1), call("sleep", seconds=3600)]
        ended = [
            first,
            follower,
            *claim_and_settle(1),
            *claim_and_settle(2),
            call("sleep", seconds=3600),
        ]
        running = [first, follower, *claim_and_settle(1), claim(2)]
        for name, competing_call in COMPETING_CALLS["finished"].items():
            yield f"{kind}-follow-{name}", Scenario(old, follower, competing_call)
            yield (
                f"{kind}-retry-{name}",
                Scenario(ended, call("retry", jobs=[2]), competing_call),
            )
            read = call("predecessors", run=(2, 1))
            yield f"{kind}-read-{name}", Scenario(running, competing_call, read)
        for outcome in ("Succeeded", "Failed"):
            unchecked = [first, follower, *claim_and_settle(1, outcome)]
            for operation, job in product(("retry", "remove", "cancel"), (1, 2)):
                name = f"{kind}-{outcome.lower()}-{operation}_{job}-check"
                yield (
                    name,
                    Scenario(unchecked, call(operation, jobs=[job]), CHECK_FOLLOWERS),
                )
    running = [
        dispatch(1),
        dispatch(2),
        dispatch(3, after=[1, 2]),
        *(call("claim_job", token=job, job=job) for job in (1, 2)),
    ]
    yield "both_predecessors-settle", Scenario(running, settle(1), settle(2))
    for name, competing_call in {
        "follow": dispatch(8, after=[2]),
        "cancel": call("cancel", jobs=[3]),
        "remove": call("remove", jobs=[3]),
        "retry": call("retry", jobs=[1]),
        "check": CHECK_FOLLOWERS,
    }.items():
        yield (
            f"last_predecessor-{name}",
            Scenario([*running, settle(1)], competing_call, settle(2)),
        )
    for name, wait in {"after": ["g"], "after_group": "g"}.items():
        unchecked = [
            dispatch(1, group="g"),
            dispatch(2, **{name: wait}),
            *claim_and_settle(1),
        ]
        yield (
            f"{name}-join-check",
            Scenario(unchecked, dispatch(8, group="g"), CHECK_FOLLOWERS),
        )


def _failed_chain(after):
    return [
        dispatch(1, group="g", dedup={"id": "a"}),
        dispatch(2, after=[after]),
        dispatch(3, after=[2]),
        *claim_and_settle(1, "Failed"),
    ]


def _resume():
    """Yield scenarios in which job 1 has failed, and jobs 2 and 3 follow it in a chain."""
    resume = call("resume_jobs", jobs=[3])
    competing_calls = {
        "check": CHECK_FOLLOWERS,
        "resume": call("resume_jobs", jobs=[1]),
        "start_over": call("resume_jobs", jobs=[1], keep_steps=False),
        "retry": call("retry", jobs=[1, 2, 3]),
        "retry_first": call("retry", jobs=[1]),
        "remove_first": call("remove", jobs=[1]),
        "remove_second": call("remove", jobs=[2]),
        "follow": dispatch(9, after=[1]),
        "claim": claim(limit=3),
        "dispatch": _duplicate(9, "skip"),
    }
    for kind, after in {"job": 1, "group": "g"}.items():
        just_failed = _failed_chain(after)
        yield (
            f"{kind}-just_failed-check",
            Scenario(just_failed, resume, CHECK_FOLLOWERS),
        )
        yield (
            f"{kind}-just_failed-cancel",
            Scenario(just_failed, resume, call("cancel", jobs=[2])),
        )
        for name, competing_call in competing_calls.items():
            yield (
                f"{kind}-failed-{name}",
                Scenario([*just_failed, CHECK_FOLLOWERS], resume, competing_call),
            )


def _retry():
    """Yield scenarios in which a retry of job 1 brings back its followers 2 and 3."""
    retry = call("retry", jobs=[1], by_id=False)
    competing_calls = {
        "check": CHECK_FOLLOWERS,
        "retry": retry,
        "start_over": call("retry", jobs=[1], keep_steps=False),
        "retry_second": call("retry", jobs=[2]),
        "cancel_second": call("cancel", jobs=[2]),
        "remove_first": call("remove", jobs=[1]),
        "remove_second": call("remove", jobs=[2]),
        "claim": claim(limit=3),
        "dispatch": _duplicate(9, "skip"),
    }
    for kind, after in {"job": 1, "group": "g"}.items():
        just_failed = _failed_chain(after)
        states = {"just_failed": just_failed, "failed": [*just_failed, CHECK_FOLLOWERS]}
        for state, (name, competing_call) in product(states, competing_calls.items()):
            yield (
                f"{kind}-{state}-{name}",
                Scenario(states[state], retry, competing_call),
            )
    # Job 2 has been cancelled, or has run, when it is retried together with its group.
    waiting = [dispatch(1, group="g"), dispatch(2, after_group="g")]
    failure = claim_and_settle(1, "Failed")
    states = {
        "cancelled": [*waiting, call("cancel", jobs=[2]), *failure],
        "failed": [*waiting, *failure, *claim_and_settle(2, "Failed")],
    }
    for state, name in product(states, ["check", "claim"]):
        yield (
            f"after_group-{state}-{name}",
            Scenario(states[state], call("retry", jobs=[1, 2]), competing_calls[name]),
        )


def _expiry():
    holder = dispatch(1, dedup={"id": "a"}, expires=150)
    states = {"expired": [holder, call("sleep", seconds=900)], "pending": [holder]}
    competing_calls = COMPETING_CALLS["pending"] | {"retry": call("retry", jobs=[1])}
    for state, (name, competing_call) in product(states, competing_calls.items()):
        replace = _duplicate(8, "replace", expires=65)
        yield (
            f"{state}-replace-{name}",
            Scenario(states[state], replace, competing_call),
        )


def _limits():
    limits = {
        "key": {"concurrency": [("k", 1)]},
        "keys": {"concurrency": [("k", 1), ("l", 1)]},
        "rate": {"rate": [("r", 1, 930)]},
    }
    for kind, limit in limits.items():
        waiting = [dispatch(1, **limit), dispatch(2, **limit)]
        by_id = call("claim_job", token=8, job=2)
        yield f"{kind}-claim-claim", Scenario(waiting, claim(8), claim())
        yield f"{kind}-claim_job-claim", Scenario(waiting, by_id, claim())
        yield (
            f"{kind}-cancel-claim",
            Scenario(waiting, call("cancel", jobs=[1]), claim()),
        )
        raised = {
            option: [(key, 2, *per) for key, _, *per in values]
            for option, values in limit.items()
        }
        yield (
            f"{kind}-change-claim",
            Scenario([*waiting, claim(1)], call("change", jobs=[2], **raised), claim()),
        )
        yield (
            f"{kind}-success-claim",
            Scenario([*waiting, claim(1)], settle(1), claim()),
        )


def _signals():
    """Yield scenarios in which a signal reaches job 1 before, during or after its wait."""

    def wait(claims):
        return call("context_wait_for", run=(1, claims), name="a", seconds=930)

    signal = call("job_signal", job=1, name="a", value=1)
    suspend = settle(1, "Suspended")
    setups = _setups_by_state(dispatch(1, dedup={"id": "a"}))
    suspended = [*setups["running"], wait(1)]
    waiting = [*suspended, suspend]
    overdue = [*waiting, call("sleep", seconds=900)]
    replaying = [*waiting, call("run_now", jobs=[1]), claim(2)]
    other_signals = {
        "signal": call("job_signal", job=1, name="a", value=2),
        "other_signal": call("job_signal", job=1, name="b", value=2),
    }
    while_pending = (
        COMPETING_CALLS["pending"]
        | other_signals
        | {
            "new_arg": call("change", jobs=[1], arg=7),
            "replace": _duplicate(9, "replace"),
            "run_now": call("run_now", jobs=[1]),
        }
    )
    while_running = COMPETING_CALLS["running"] | other_signals
    # Maps each state to its setup and the calls that compete with the signal.
    states = {
        "pending": (setups["pending"], while_pending),
        "running": (setups["running"], while_running | {"wait": wait(1)}),
        "suspended": (suspended, while_running | {"suspend": suspend}),
        "rerun": ([*suspended, _duplicate(2, "rerun")], {"suspend": suspend}),
        "lost": ([*suspended, call("sleep", seconds=3600)], {"claim": claim()}),
        "waiting": (waiting, while_pending),
        "replaying": (replaying, {"wait": wait(2)}),
        "overdue": (overdue, {"claim": claim()}),
        "woken": ([*overdue, claim(2)], {"timeout": wait(2)}),
        "cancelled": (
            [*waiting, call("cancel", jobs=[1]), call("sleep", seconds=3600)],
            COMPETING_CALLS["finished"],
        ),
        "fleeting": ([dispatch(1, task="fleeting"), claim(1)], {"success": settle(1)}),
    }
    for state, (setup, competing_calls) in states.items():
        for name, competing_call in competing_calls.items():
            yield f"{state}-{name}", Scenario(setup, signal, competing_call)
            if name in ("wait", "suspend", "timeout", "signal"):
                rollback = atomic(signal, commit=False)
                yield (
                    f"{state}-{name}-rollback",
                    Scenario(setup, rollback, competing_call),
                )


def _sleeps():
    """Yield scenarios in which job 1 is changed as it goes to sleep, or during the sleep."""
    running = [dispatch(1, dedup={"id": "a"}, concurrency=[("k", 1)]), claim(1)]
    sleep = call("context_sleep", run=(1, 1), name="a", seconds=930)
    states = {
        "running": (running, sleep),
        "suspended": ([*running, sleep], settle(1, "Suspended")),
        "overdue": (
            [*running, sleep, settle(1, "Suspended"), call("sleep", seconds=900)],
            claim(),
        ),
    }
    actions = {
        "cancel": call("cancel", jobs=[1]),
        "force_release": call("force_release", jobs=[1]),
        "new_arg": call("change", jobs=[1], arg=7),
        "keep_steps": call("change", jobs=[1], arg=7, keep_steps=True),
        "start_over": call("change", jobs=[1], arg=7, keep_steps=False),
        "replace": _duplicate(8, "replace"),
        "rerun": _duplicate(8, "rerun"),
        "supersedes": _superseding_dispatch(8),
    }
    for (state, (setup, worker_call)), name in product(states.items(), actions):
        yield f"{state}-{name}", Scenario(setup, actions[name], worker_call)


def _pauses():
    def pause(**end):
        return call("pause", queue="default", **end)

    states = {
        "new": [dispatch(1)],
        "paused": [dispatch(1), pause(seconds=150)],
        "ended": [dispatch(1), pause(seconds=30)],
    }
    competing_calls = {
        "longer": pause(seconds=3630),
        "endless": pause(),
        "resume": call("resume", queue="default"),
        "claim": claim(),
    }
    for state, (name, competing_call) in product(states, competing_calls.items()):
        yield (
            f"{state}-{name}",
            Scenario(states[state], pause(seconds=930), competing_call),
        )


def _live_limits():
    """A change of a key or task meets a claim, the end of a run, or another change."""
    limits = {
        "key": ("k", {"concurrency": [("k", 1)]}),
        "rate": ("c", {"rate": [("c", 10, 930, 6)]}),
        "task": ("task:plain", {"concurrency": [("l", 2)]}),
    }
    for kind, (key, options) in limits.items():
        jobs = [dispatch(name, **options) for name in (1, 2)]
        per = 930 if kind == "rate" else 0
        pause, resume = call("pause_key", key=key), call("resume_key", key=key)
        lower = call("override", key=key, limit=1, per=per)
        higher = call("override", key=key, limit=20, per=per)
        reset, timed = call("reset", key=key), call("pause_key", key=key, seconds=930)
        full = [*jobs, lower, claim(1, limit=2)]
        for name, scenario in {
            "pause-claim": Scenario(jobs, pause, claim()),
            "pause-timed": Scenario(jobs, pause, timed),
            "pause-override": Scenario(jobs, pause, lower),
            "resume-claim": Scenario([*jobs, pause], resume, claim()),
            "resume-blocked": Scenario([*jobs, pause, claim(1)], resume, claim()),
            "resume-pause": Scenario([*jobs, timed, claim(1)], resume, pause),
            "raise-claim": Scenario(full, higher, claim()),
            "pause-success": Scenario(full, pause, settle(1)),
            "reset-claim": Scenario(full, reset, claim()),
            "reset-success": Scenario(full, reset, settle(1)),
        }.items():
            yield f"{kind}-{name}", scenario


def _shares():
    """Yield scenarios in which job 1 changes while a sweep gives it a turn, or moves its turn."""
    sweep = call("give_turns")
    competing_calls = COMPETING_CALLS["pending"] | {
        "new_share": call("change", jobs=[1], arg=7),
        "earlier": call("change", jobs=[1], run_at=-150),
        "priority": call("change", jobs=[1], priority=1),
        "postpone": _duplicate(9, "postpone", task="shared"),
        "sweep": sweep,
    }
    limits = {
        "free": {},
        "key": {"concurrency": [("k", 1)]},
        "rate": {"rate": [("r", 1, 930)]},
    }
    for kind, limit in limits.items():
        waiting = [
            dispatch(1, task="shared", dedup={"id": "a"}, **limit),
            dispatch(2, task="shared", **limit),
            dispatch(3, share=("t", 1), **limit),
        ]
        states = {
            "first": waiting,
            "again": [*waiting, sweep, dispatch(4, task="shared", run_at=-90, **limit)],
        }
        if limit:
            blocked = [dispatch(5, **limit), *waiting, claim(5), claim(6)]
            yield f"{kind}-blocked-success", Scenario(blocked, settle(5), sweep)
        for state, (name, competing_call) in product(states, competing_calls.items()):
            yield (
                f"{kind}-{state}-{name}",
                Scenario(states[state], competing_call, sweep),
            )


def _batches():
    def batch(first, ids, rule):
        specs = [
            {"name": name, "arg": name, "dedup": {"id": dedup_id, **DEDUP_RULES[rule]}}
            for name, dedup_id in enumerate(ids, first)
        ]
        return call("dispatch_many", specs=specs)

    for state, setup in {
        "free": [],
        **_setups_by_state(dispatch(1, dedup={"id": "a"})),
    }.items():
        for rule in ("skip", "rerun"):
            first_call = batch(8, "ab", rule)
            yield (
                f"{state}-{rule}-batch",
                Scenario(setup, first_call, batch(10, "ba", rule)),
            )
        for name, competing_call in COMPETING_CALLS.get(state, {}).items():
            yield (
                f"{state}-rerun-{name}",
                Scenario(setup, batch(8, "aba", "rerun"), competing_call),
            )


def _transactions():
    """Yield scenarios whose first call is a transaction with several calls, or is rolled back."""
    cancel, rerun = call("cancel", jobs=[1]), _duplicate(8, "rerun")
    transactions = {
        "cancel_rerun": atomic(cancel, rerun),
        "rerun_cancel": atomic(rerun, cancel),
        "cancel_release": atomic(cancel, call("force_release", jobs=[1])),
        "cancel_retry": atomic(cancel, call("retry", jobs=[1])),
        "supersede_rerun": atomic(_superseding_dispatch(7), rerun),
        "rollback": atomic(cancel, rerun, commit=False),
        "terminate_rerun": atomic(call("cancel", jobs=[1], terminate=True), rerun),
    }
    states = _setups_by_state(dispatch(1, dedup={"id": "a"}, concurrency=[("k", 1)]))
    competing_calls = {
        "pending": ["claim"],
        "running": ["success", "retry_later", "cancel"],
    }
    for state, (kind, first_call) in product(competing_calls, transactions.items()):
        for name in competing_calls[state]:
            scenario = Scenario(states[state], first_call, COMPETING_CALLS[state][name])
            yield f"{state}-{kind}-{name}", scenario
    a, b = ({"dedup": {"id": dedup_id}} for dedup_id in "ab")
    opposite = atomic(dispatch(10, **b), dispatch(11, **a))
    yield "deadlock", Scenario([], atomic(dispatch(8, **a), dispatch(9, **b)), opposite)


def _recovery():
    """A job is recovered, but not isolated, while a later one with its key is claimed."""
    claim_other = call("claim", token=9, queues=["other"])
    recoveries = {
        "died": call("release", token=1, how="died"),
        "lost": settle(1, "Released", "lost"),
    }
    keys = {"one_key": [("k", 1)], "two_keys": [("k", 1), ("l", 1)]}
    for (kind, limits), (how, recovery) in product(keys.items(), recoveries.items()):
        first, later = (dispatch(n, queue="other", concurrency=limits) for n in (1, 2))
        setup = [first, call("claim", token=1, queues=["other"]), later]
        yield f"{kind}-{how}", Scenario(setup, recovery, claim_other)


def _all_scenarios():
    """Yield (name, scenario). Each name starts with the name of the function that built it."""
    families = [_dedup, _keys, _supersedes, _actions, _chains, _followers, _resume]
    families += [
        _retry,
        _termination,
        _recovery,
        _restarts,
        _debounce,
        _expiry,
        _limits,
        _signals,
        _sleeps,
        _pauses,
        _live_limits,
        _shares,
        _batches,
        _transactions,
    ]
    for family in families:
        for name, scenario in family():
            name = f"{family.__name__.strip('_')}-{name}"
            yield name, scenario
            if scenario.first.operation not in {*WORKER_WEIGHTS, "atomic"}:
                yield f"{name}-atomic", scenario._replace(first=atomic(scenario.first))


SCENARIOS = dict(_all_scenarios())

# Regression scenarios, in which the real queue once disagreed with the model.
REGRESSION_SCENARIOS = {
    "locked_expired_job_is_busy": SCENARIOS["expiry-expired-replace-retry"],
    "wait_counts_no_unfinished_job": Scenario(
        [dispatch(1), *claim_and_settle(1)],
        call("wait", jobs=[1]),
        call("retry", jobs=[1]),
    ),
    "rerun_clears_a_mark_that_it_waited_for": SCENARIOS[
        "supersedes-running-rerun-atomic"
    ],
    "newest_job_is_named_in_the_mark": SCENARIOS["supersedes-running-supersedes"],
    "retried_job_waits_for_its_retried_group": SCENARIOS[
        "retry-after_group-cancelled-check"
    ],
    "job_retried_after_its_selection_is_unfinished": Scenario(
        [dispatch(1), call("cancel", jobs=[1])],
        call("retry", jobs=[1], by_id=False, status="cancelled"),
        call("retry", jobs=[1]),
    ),
    "resumed_job_is_not_also_left_cancelled": Scenario(
        [dispatch(1), *claim_and_settle(1, "Failed")],
        call("resume_jobs", jobs=[1]),
        call("cancel", jobs=[1]),
    ),
    "removed_job_is_not_also_left_cancelled": Scenario(
        [dispatch(1), call("cancel", jobs=[1])],
        call("job_resume", job=1),
        call("remove", jobs=[1]),
    ),
    "rolled_back_transaction_sees_a_resume": Scenario(
        [call("pause", queue="default")],
        atomic(
            call("pause", queue="default"),
            call("resume", queue="default"),
            commit=False,
        ),
        call("resume", queue="default"),
    ),
}
