"""Tests for every combination of holder state, hold rule and dedup flags.

Each case checks the whole row afterwards. The expected results are written out by state
and flag, rather than computed from the code under test.
"""

from datetime import datetime, timedelta
from uuid import uuid4

import pytest
from django.db import transaction

from django_leasequeue import Dedup
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from tests.support import documents
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)

HOUR = timedelta(hours=1)
TTL = timedelta(minutes=10)
OTHER_TTL = timedelta(minutes=3)
ERROR = {"exception_class": "builtins.ValueError", "message": "as asked"}

# The column values for each state of the job that holds the dedup id.
LEASE = {"status": "running", "worker": "w", "claims": 1, "started_at": DatabaseNow(-9)}
ENDED = {"claims": 1, "attempts": 1, "finished_at": DatabaseNow(-2)}
STATES = {
    "pending": {},
    "delayed": {"run_at": DatabaseNow(HOUR)},
    "waiting for retry": {
        "attempts": 1,
        "claims": 1,
        "errors": [ERROR],
        "run_at": DatabaseNow(60),
    },
    "running": LEASE | {"processing_until": DatabaseNow(300)},
    "lease expired": LEASE | {"processing_until": DatabaseNow(-1)},
    "succeeded": ENDED | {"status": "succeeded", "result": 3},
    "failed": ENDED | {"status": "failed", "errors": [ERROR]},
    "cancelled": ENDED | {"status": "cancelled"},
}
PENDING = ("pending", "delayed", "waiting for retry")
RUNNING = ("running", "lease expired")
FINISHED = ("succeeded", "failed", "cancelled")

# Maps each hold rule to (Dedup options, whether the window has expired, whether the id
# is held while the job is unfinished, whether it's held once the job has finished).
HOLD_RULES = {
    "by default": ({}, False, True, False),
    "until finished": ({"until": "finished"}, False, True, False),
    "until removed": ({"until": "removed"}, False, True, True),
    "in its window": ({"ttl": TTL}, False, True, True),
    "past its window": ({"ttl": TTL}, True, False, False),
    "in its window, until finished": (
        {"ttl": TTL, "until": "finished"},
        False,
        True,
        True,
    ),
    "past its window, until finished": (
        {"ttl": TTL, "until": "finished"},
        True,
        True,
        False,
    ),
    "in its window, until removed": (
        {"ttl": TTL, "until": "removed"},
        False,
        True,
        True,
    ),
    "past its window, until removed": (
        {"ttl": TTL, "until": "removed"},
        True,
        True,
        True,
    ),
}

# EXPECTED_BY_FLAGS maps the duplicate's flags to (outcome, what changes) for a pending,
# a running and a finished holder. A holder without a window can't be extended, so in
# that case "window" doesn't change and "extended" becomes "skipped".
UNCHANGED = ("skipped", "")
EXPECTED_BY_FLAGS = {
    "": (UNCHANGED, UNCHANGED, UNCHANGED),
    "extend": (("extended", "window"), ("extended", "window"), ("extended", "window")),
    "replace": (("replaced", "args"), UNCHANGED, UNCHANGED),
    "replace postpone": (("replaced", "args run_at"), UNCHANGED, UNCHANGED),
    "rerun": (UNCHANGED, ("rerun", "rerun"), UNCHANGED),
    "extend replace": (
        ("replaced", "window args"),
        ("extended", "window"),
        ("extended", "window"),
    ),
    "extend replace postpone": (
        ("replaced", "window args run_at"),
        ("extended", "window"),
        ("extended", "window"),
    ),
    "extend rerun": (
        ("extended", "window"),
        ("rerun", "window rerun"),
        ("extended", "window"),
    ),
    "replace rerun": (("replaced", "args"), ("rerun", "rerun next_args"), UNCHANGED),
    "replace postpone rerun": (
        ("replaced", "args run_at"),
        ("rerun", "rerun next_args"),
        UNCHANGED,
    ),
    "extend replace rerun": (
        ("replaced", "window args"),
        ("rerun", "window rerun next_args"),
        ("extended", "window"),
    ),
    "extend replace postpone rerun": (
        ("replaced", "window args run_at"),
        ("rerun", "window rerun next_args"),
        ("extended", "window"),
    ),
}
# With these flags, a running holder that would release its id at its end runs again.
RERUNS_UNLESS_ID_IS_KEPT = {
    "replace",
    "replace postpone",
    "extend replace",
    "extend replace postpone",
}
CASES = [(how, asked) for how in HOLD_RULES for asked in EXPECTED_BY_FLAGS]


def one_by_one(specs):
    return [
        Job.objects.dispatch(s.task, s.args, s.kwargs, dedup=s.dedup, delay=s.delay)
        for s in specs
    ]


def in_a_transaction(specs):
    with transaction.atomic():
        return one_by_one(specs)


def in_a_batch(specs):
    return Job.objects.dispatch_many(specs)


def in_a_batch_in_a_transaction(specs):
    with transaction.atomic():
        return Job.objects.dispatch_many(specs)


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize(
    "dispatch",
    [one_by_one, in_a_transaction, in_a_batch, in_a_batch_in_a_transaction],
)
def test_dedup_outcome_matrix(state, dispatch):
    """The outcome, the returned job and every column match the expected values."""
    holders = create_holders(state)
    before = rows()
    results = dispatch(
        [
            add.using(
                dedup=build_dedup(flag_names, dedup_id(hold_rule, flag_names)),
                delay=HOUR,
            ).spec(9, b=8)
            for hold_rule, flag_names in CASES
        ]
    )
    after = rows()
    wrong = {
        (hold_rule, flag_names): [expected, seen]
        for (hold_rule, flag_names), holder, result in zip(
            CASES, holders, results, strict=True
        )
        for expected, seen in [
            (
                expectation(state, hold_rule, flag_names, before[holder]),
                observation(before[holder], result, after),
            )
        ]
        if expected != seen
    }
    assert wrong == {}
    # No other rows were created.
    assert len(after) - len(before) == sum(result.added for result in results)


def test_documented_outcome_table_matches():
    """The manual's table and its rule for combined options predict every outcome."""
    rows = documents.table("option | pending", documents.DEDUP_PAGE)
    for flag_names, cells in EXPECTED_BY_FLAGS.items():
        applying = [row[1:] for row in rows if row[0].strip("`") in flag_names.split()]
        outcomes = [outcome for outcome, _ in cells]
        if flag_names in RERUNS_UNLESS_ID_IS_KEPT:
            outcomes[1] = "rerun"
        for status, outcome in enumerate(outcomes):
            results = [row[status] for row in applying if row[status] != "skipped"]
            assert [*results, "skipped"][0].startswith(outcome), (flag_names, status)


def dedup_id(hold_rule, flag_names):
    return f"{hold_rule}/{flag_names}"


def build_dedup(flag_names, name):
    flags = dict.fromkeys(flag_names.split(), True)
    return Dedup(name, ttl=OTHER_TTL if "extend" in flags else None, **flags)


def create_holders(state):
    """Dispatch a holder for each case with its hold rule, and put it in `state`."""
    specs = [
        add.using(
            dedup=Dedup(dedup_id(hold_rule, flag_names), **HOLD_RULES[hold_rule][0])
        ).spec(1, 2)
        for hold_rule, flag_names in CASES
    ]
    holders = [result.job.pk for result in Job.objects.dispatch_many(specs)]
    columns = dict(STATES[state])
    if columns.get("status") == "running":
        columns["processing_token"] = uuid4()
    if columns:
        Job.objects.filter(pk__in=holders).update(**columns)
    over = [
        pk
        for pk, (hold_rule, _) in zip(holders, CASES, strict=True)
        if HOLD_RULES[hold_rule][1]
    ]
    Job.objects.filter(pk__in=over).update(dedup_until=DatabaseNow(-1))
    return holders


def rows():
    return {row["id"]: row for row in Job.objects.values()}


def expectation(state, hold_rule, flag_names, holder):
    """Return (outcome, which job is returned, holder's changed columns, new row or None)."""
    rules, _, unfinished_holds, finished_holds = HOLD_RULES[hold_rule]
    if not (finished_holds if state in FINISHED else unfinished_holds):
        released = {
            "dedup_id": None,
            "released_dedup_id": dedup_id(hold_rule, flag_names),
        }
        return (
            "added",
            "new",
            released,
            NEW_JOB_COLUMNS | new_job_window_columns(flag_names),
        )
    group = [state in PENDING, state in RUNNING, state in FINISHED].index(True)
    outcome, changes = EXPECTED_BY_FLAGS[flag_names][group]
    if (
        state in RUNNING
        and not finished_holds
        and flag_names in RERUNS_UNLESS_ID_IS_KEPT
    ):
        outcome, changes = "rerun", f"{changes} rerun next_args next_run_at"
    changed = {"suppressed": 1, "last_suppressed_at": "now"}
    for change in changes.split():
        if change == "window" and "ttl" in rules:
            changed["dedup_until"] = f"now + {TTL}"
        if change == "args":
            changed |= {"args": [9], "kwargs": {"b": 8}}
        if change == "run_at":
            changed["run_at"] = f"now + {HOUR}"
        if change == "next_run_at":
            changed["next_run_at"] = f"now + {HOUR}"
        if change == "rerun":
            changed["rerun"] = True
        if change == "next_args":
            changed |= {"next_args": [9], "next_kwargs": {"b": 8}}
    if outcome == "extended" and "ttl" not in rules:
        outcome = "skipped"
    return outcome, "holder", changed, None


# The columns of a newly added job that aren't covered by DEFAULTS.
NEW_JOB_COLUMNS = {
    "queue": "default",
    "task": "tests.tasks.add",
    "args": [9],
    "kwargs": {"b": 8},
    "status": "pending",
    "run_at": f"now + {HOUR}",
    "created_at": "now",
    "dedup_hold": "finished",
    "dedup_ttl": None,
    "dedup_until": None,
}
DEFAULTS = {
    "next_args": None,
    "next_kwargs": None,
    "next_run_at": None,
    "group": None,
    "priority": 0,
    "round": 1,
    "attempts": 0,
    "max_attempts": 1,
    "recoveries": 0,
    "lost_alone": 0,
    "suspect": 0,
    "redelivered": None,
    "share": None,
    "share_weight": None,
    "turn_at": None,
    "run_at_before_turn": None,
    "claims": 0,
    "processing_until": None,
    "processing_token": None,
    "worker": "",
    "worker_ids": "",
    "released_dedup_id": None,
    "rerun": False,
    "suppressed": 0,
    "last_suppressed_at": None,
    "concurrency_key": None,
    "concurrency_limit": None,
    "blocked": False,
    "schedule": None,
    "tick": None,
    "result": None,
    "errors": [],
    "progress": None,
    "meta": {},
    "cancel_requested_at": None,
    "started_at": None,
    "last_attempted_at": None,
    "finished_at": None,
    "dispatched_by": None,
    "events": None,
    "timeout": None,
    "expires_at": None,
    "run_started_at": None,
    "run_seconds": None,
    "trace_context": {"parameters": ["a", "b"]},
    "superseded_by": None,
    "limits": None,
    "unblocked_at": None,
}


def new_job_window_columns(flag_names):
    if "extend" not in flag_names:
        return {}
    return {
        "dedup_hold": "",
        "dedup_ttl": OTHER_TTL,
        "dedup_until": f"now + {OTHER_TTL}",
    }


def observation(holder, result, after):
    """Return the actual results, in the same form as expectation()."""
    row = after[holder["id"]]
    changed = {name: row[name] for name in row if row[name] != holder[name]}
    moment = changed.get("last_suppressed_at")
    changed = {name: format_relative(value, moment) for name, value in changed.items()}
    returned = after[result.job.pk]
    for name in ("status", "dedup_id", "args", "kwargs", "next_args", "rerun"):
        assert getattr(result.job, name) == returned[name]
    if result.job.pk == holder["id"]:
        return result.outcome.value, "holder", changed, None
    new = {
        name: format_relative(value, returned["created_at"])
        for name, value in returned.items()
        if DEFAULTS.get(name, "none") != value
    }
    # The dedup id is checked separately. last_token only marks a bulk insert.
    assert new.pop("dedup_id") == holder["dedup_id"]
    del new["id"], new["nonce"]
    new.pop("last_token", None)
    return result.outcome.value, "new", changed, new


def format_relative(value, moment):
    """Format a datetime as its offset from `moment`, the time at which the statement ran."""
    if not isinstance(value, datetime):
        return value
    return "now" if value == moment else f"now + {value - moment}"
