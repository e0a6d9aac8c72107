"""Scenes for pairs.py in which features meet. Jobs from 7 on are added by the two calls."""

from itertools import combinations_with_replacement, product

from tests.model.pairs import CHECK, Scene
from tests.model.random_calls import WORKERS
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


def run(job, outcome="Succeeded"):
    return [call("claim_job", token=job, job=job), settle(job, outcome)]


def _states(first):
    """Return the calls that bring the job of the dispatch `first` into each state."""
    return {
        "pending": [first],
        "running": [first, claim(1)],
        "lost": [first, claim(1), call("sleep", seconds=3600)],
        "finished": [first, *run(1), call("sleep", seconds=3600)],
    }


# What else can happen to job 1 in each state.
RIVALS = {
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
RULES = {
    "skip": {},
    "replace": {"replace": True},
    "postpone": {"replace": True, "postpone": True},
    "rerun": {"rerun": True, "replace": True},
    "extend": {"ttl": 930, "until": "finished", "extend": True},
}


def _duplicate(name, rule, **options):
    dedup = {"id": "a", **RULES[rule]}
    delay = 150 * name if rule == "postpone" else 0
    return dispatch(name, arg=name, delay=delay, dedup=dedup, **options)


def _dedup():
    holder = dispatch(1, dedup={"id": "a", "ttl": 930, "until": "finished"})
    states = {"free": [], **_states(holder)}
    del states["lost"]
    rules = combinations_with_replacement(RULES, 2)
    for state, (one, other) in product(states, rules):
        pair = _duplicate(8, one), _duplicate(9, other)
        yield f"{state}-{one}-{other}", Scene(states[state], *pair)
    for (state, setup), rule in product(_states(holder).items(), RULES):
        for name, rival in RIVALS[state].items():
            yield f"{state}-{rule}-{name}", Scene(setup, _duplicate(8, rule), rival)


def _replace_with_key(name, key):
    return _duplicate(name, "replace", concurrency=[(key, 1)])


def _keys():
    setup = [_replace_with_key(1, "k")]
    same, other = _replace_with_key(8, "k"), _replace_with_key(9, "l")
    yield "same-other", Scene(setup, same, other)
    yield "other-claim", Scene(setup, other, claim())
    full = [dispatch(2, concurrency=[("l", 1)]), claim(2), *setup]
    yield "full-claim", Scene(full, other, claim())
    yield "full-success", Scene(full, other, settle(2))
    derived = [dispatch(1, task="derived", arg=1)]
    change = call("change", jobs=[1], arg=2)
    yield "change-old_id", Scene(derived, change, dispatch(8, task="derived", arg=1))
    yield "change-new_id", Scene(derived, change, dispatch(8, task="derived", arg=2))


def _superseding(name):
    return dispatch(name, concurrency=[("k", 1)], supersedes=True)


def _supersedes():
    older = dispatch(1, dedup={"id": "a"}, concurrency=[("k", 1)])
    for state, setup in _states(older).items():
        rivals = RIVALS[state] | {
            "supersedes": _superseding(9),
            "replace": _replace_with_key(9, "l"),
            "rerun": _duplicate(9, "rerun"),
        }
        for name, rival in rivals.items():
            yield f"{state}-{name}", Scene(setup, _superseding(8), rival)
    setup, arriving = [_replace_with_key(1, "l")], _replace_with_key(9, "k")
    yield "arriving", Scene(setup, _superseding(8), arriving)


def _actions():
    for state, setup in _states(dispatch(1, concurrency=[("k", 1)])).items():
        for (one, first), (other, second) in product(RIVALS[state].items(), repeat=2):
            is_callers = one in ("cancel", "change", "remove", "retry", "force_release")
            if is_callers:
                yield f"{state}-{one}-{other}", Scene(setup, first, second)


def _chains():
    chain = [dispatch(1, dedup={"id": "a"}), dispatch(2, after=[1])]
    takeover = [dispatch(3, dedup={"id": "a"}), *run(3)]
    ended = {
        "failed": [*chain, *run(1, "Failed"), CHECK],
        "succeeded": [*chain, *run(1), *run(2)],
    }
    ended |= {
        f"{name}_without_id": [*setup, *takeover] for name, setup in ended.items()
    }
    retry = call("retry", jobs=[1, 2])
    rivals = {
        "check": CHECK,
        "claim": claim(limit=2),
        "retry": retry,
        "dispatch": _duplicate(9, "skip"),
        "remove": call("remove", jobs=[1]),
    }
    for state, (name, rival) in product(ended, rivals.items()):
        yield f"{state}-retry-{name}", Scene(ended[state], retry, rival)
    for state in ("failed", "succeeded"):
        unchecked = [*chain, *run(1, state.title())]
        yield f"just_{state}-retry-check", Scene(unchecked, retry, CHECK)
    for state, setup in _states(dispatch(1, task="fleeting")).items():
        setup = _states(dispatch(1))[state] if state == "finished" else setup
        for name, rival in RIVALS[state].items():
            yield f"{state}-follow-{name}", Scene(setup, dispatch(8, after=[1]), rival)


def _followers():
    """Yield scenes in which job 2 follows job 1, by its id or through its group."""
    for kind, after in {"job": 1, "group": "g"}.items():
        first, follower = dispatch(1, group="g"), dispatch(2, after=[after])
        old = [first, *run(1), call("sleep", seconds=3600)]
        ended = [first, follower, *run(1), *run(2), call("sleep", seconds=3600)]
        running = [first, follower, *run(1), claim(2)]
        for name, rival in RIVALS["finished"].items():
            yield f"{kind}-follow-{name}", Scene(old, follower, rival)
            yield f"{kind}-retry-{name}", Scene(ended, call("retry", jobs=[2]), rival)
            read = call("predecessors", run=(2, 1))
            yield f"{kind}-read-{name}", Scene(running, rival, read)
        for outcome in ("Succeeded", "Failed"):
            unchecked = [first, follower, *run(1, outcome)]
            for verb, job in product(("retry", "remove", "cancel"), (1, 2)):
                name = f"{kind}-{outcome.lower()}-{verb}_{job}-check"
                yield name, Scene(unchecked, call(verb, jobs=[job]), CHECK)
    for name, wait in {"after": ["g"], "after_group": "g"}.items():
        unchecked = [dispatch(1, group="g"), dispatch(2, **{name: wait}), *run(1)]
        yield f"{name}-join-check", Scene(unchecked, dispatch(8, group="g"), CHECK)


def _expiry():
    holder = dispatch(1, dedup={"id": "a"}, expires=150)
    states = {"expired": [holder, call("sleep", seconds=900)], "pending": [holder]}
    rivals = RIVALS["pending"] | {"retry": call("retry", jobs=[1])}
    for state, (name, rival) in product(states, rivals.items()):
        replace = _duplicate(8, "replace", expires=65)
        yield f"{state}-replace-{name}", Scene(states[state], replace, rival)


def _limits():
    limits = {
        "key": {"concurrency": [("k", 1)]},
        "keys": {"concurrency": [("k", 1), ("l", 1)]},
        "rate": {"rate": [("r", 1, 930)]},
    }
    for kind, limit in limits.items():
        waiting = [dispatch(1, **limit), dispatch(2, **limit)]
        by_id = call("claim_job", token=8, job=2)
        yield f"{kind}-claim-claim", Scene(waiting, claim(8), claim())
        yield f"{kind}-claim_job-claim", Scene(waiting, by_id, claim())
        yield f"{kind}-cancel-claim", Scene(waiting, call("cancel", jobs=[1]), claim())
        yield f"{kind}-success-claim", Scene([*waiting, claim(1)], settle(1), claim())


def _batches():
    def batch(first, ids, rule):
        specs = [
            {"name": name, "arg": name, "dedup": {"id": one, **RULES[rule]}}
            for name, one in enumerate(ids, first)
        ]
        return call("dispatch_many", specs=specs)

    for state, setup in {"free": [], **_states(dispatch(1, dedup={"id": "a"}))}.items():
        for rule in ("skip", "rerun"):
            mine = batch(8, "ab", rule)
            yield f"{state}-{rule}-batch", Scene(setup, mine, batch(10, "ba", rule))
        for name, rival in RIVALS.get(state, {}).items():
            yield f"{state}-rerun-{name}", Scene(setup, batch(8, "aba", "rerun"), rival)


def _transactions():
    """Yield scenes whose first call is a transaction of several calls, or is rolled back."""
    cancel, rerun = call("cancel", jobs=[1]), _duplicate(8, "rerun")
    transactions = {
        "cancel_rerun": atomic(cancel, rerun),
        "rerun_cancel": atomic(rerun, cancel),
        "cancel_release": atomic(cancel, call("force_release", jobs=[1])),
        "cancel_retry": atomic(cancel, call("retry", jobs=[1])),
        "supersede_rerun": atomic(_superseding(7), rerun),
        "rollback": atomic(cancel, rerun, commit=False),
    }
    states = _states(dispatch(1, dedup={"id": "a"}, concurrency=[("k", 1)]))
    rivals = {"pending": ["claim"], "running": ["success", "retry_later", "cancel"]}
    for state, (kind, mine) in product(rivals, transactions.items()):
        for name in rivals[state]:
            scene = Scene(states[state], mine, RIVALS[state][name])
            yield f"{state}-{kind}-{name}", scene
    a, b = ({"dedup": {"id": one}} for one in "ab")
    opposite = atomic(dispatch(10, **b), dispatch(11, **a))
    yield "deadlock", Scene([], atomic(dispatch(8, **a), dispatch(9, **b)), opposite)


def _scenes():
    families = [_dedup, _keys, _supersedes, _actions, _chains, _followers]
    for family in [*families, _expiry, _limits, _batches, _transactions]:
        for name, scene in family():
            name = f"{family.__name__.strip('_')}-{name}"
            yield name, scene
            if scene.first.verb not in {*WORKERS, "atomic"}:
                yield f"{name}-atomic", scene._replace(first=atomic(scene.first))


SCENES = dict(_scenes())

# Scenes in which the real queue once disagreed with the model.
FOUND = {
    "locked_expired_job_is_busy": SCENES["expiry-expired-replace-retry"],
    "wait_counts_no_unfinished_job": Scene(
        [dispatch(1), *run(1)], call("wait", jobs=[1]), call("retry", jobs=[1])
    ),
    "rerun_clears_a_mark_that_it_waited_for": SCENES["supersedes-running-rerun-atomic"],
    "newest_job_is_named_in_the_mark": SCENES["supersedes-running-supersedes"],
}
