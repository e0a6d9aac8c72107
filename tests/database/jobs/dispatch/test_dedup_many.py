"""Tests that batches with dedup ids match single dispatches, using few statements."""

import random
from collections import Counter
from datetime import UTC, datetime
from unittest import mock

import pytest
from django.conf import settings
from django.db import transaction

from django_leasequeue import Concurrency, Dedup
from django_leasequeue.jobs.dispatch import duplicates, insert
from django_leasequeue.models import Job
from tests.support.factories import JobFactory
from tests.support.job_rows import capture_statements, claim, settle_with_retry, table
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)

TRAITS = {
    "pending": {},
    "running": {"leased": True},
    "expired": {"expired": True},
    "succeeded": {"succeeded": True},
}
FLAGS = [
    {},
    {"replace": True},
    {"replace": True, "postpone": True},
    {"rerun": True, "replace": True},
    {"ttl": 60, "extend": True},
]
with_and_without_transaction = pytest.mark.parametrize(
    "inside", [False, True], ids=["alone", "inside"]
)


def spec(key, *args, **flags):
    return add.using(dedup=Dedup(key, **flags)).spec(*(args or (1, 2)))


def dispatch_many(specs, inside=False):
    if not inside:
        return Job.objects.dispatch_many(specs)
    with transaction.atomic():
        return Job.objects.dispatch_many(specs)


def create_holders(count, **traits):
    """Bulk create jobs with the dedup ids 0 to count - 1."""
    return Job.objects.bulk_create(
        JobFactory.build(
            queue="default", dedup_id=str(n), dedup_hold="finished", **traits
        )
        for n in range(count)
    )


@with_and_without_transaction
def test_batch_outcomes_match_single_dispatches(inside, monkeypatch):
    """Outcomes and rows match for any mix of states and flags, across several chunks."""
    monkeypatch.setattr(duplicates, "MAX_IDS_PER_QUERY", 7)
    monkeypatch.setattr(insert, "MAX_ROWS_PER_INSERT", 5)
    rng = random.Random(7)
    cases = [
        (state, number % len(FLAGS))
        for state in [*TRAITS, "new"]
        for number in range(2 * len(FLAGS))
    ]
    rng.shuffle(cases)
    specs = []
    for number, (state, flags) in enumerate(cases):
        for prefix in ("single", "batch"):
            key = f"{prefix} {number}"
            if state != "new":
                JobFactory(
                    queue="default",
                    dedup_id=key,
                    dedup_hold="finished",
                    dedup_ttl=None,
                    **TRAITS[state],
                )
        specs.append((number, flags))
    single = [
        Job.objects.dispatch(add, [3, n], dedup=Dedup(f"single {n}", **FLAGS[flags]))
        for n, flags in specs
    ]
    many = dispatch_many(
        [spec(f"batch {n}", 3, n, **FLAGS[f]) for n, f in specs], inside
    )
    assert [item.outcome for item in single] == [item.outcome for item in many]
    assert {"added", "skipped", "replaced", "rerun"} <= {item.outcome for item in many}
    rows = table()
    for item, other in zip(single, many, strict=True):
        first, second = (
            compared_columns(rows[item.job.pk]),
            compared_columns(rows[other.job.pk]),
        )
        assert first == {**second, "dedup_id": first["dedup_id"]}
    released = Counter(
        row["released_dedup_id"].split()[0]
        for row in rows.values()
        if row["released_dedup_id"]
    )
    assert released["single"] == released["batch"] > 0
    new = [item.job.pk for item in many if item.added]
    assert new == sorted(new)


def compared_columns(row):
    names = ("dedup_id", "status", "args", "next_args", "rerun", "suppressed", "claims")
    return {name: row[name] for name in names}


@with_and_without_transaction
def test_first_spec_with_free_id_becomes_holder(inside):
    """Later specs with that id modify the holder as single dispatches would, and are counted."""
    results = dispatch_many(
        [
            spec("a", 1, 1),
            spec("b", 2, 2),
            spec("a", 3, 3, replace=True),
            spec("a", 4, 4),
        ],
        inside,
    )
    assert [item.outcome for item in results] == [
        "added",
        "added",
        "replaced",
        "skipped",
    ]
    assert [item.job.pk for item in results[2:]] == [results[0].job.pk] * 2
    assert (results[0].job.args, results[0].job.suppressed) == ([3, 3], 2)
    rows = {row["dedup_id"]: row for row in table().values()}
    assert (rows["a"]["args"], rows["a"]["suppressed"]) == ([3, 3], 2)
    assert (rows["b"]["suppressed"], rows["b"]["last_suppressed_at"]) == (0, None)


def superseding_spec(*args, dedup=None, key="doc"):
    return add.using(dedup=dedup, concurrency=Concurrency(key, supersedes=True)).spec(
        *args
    )


def keyed_spec(key, *args, dedup):
    return add.using(dedup=dedup, concurrency=key).spec(*args)


REPLACE = Dedup("a", replace=True)
# Maps each scenario's name to (specs dispatched beforehand, specs of the batch).
SCENARIOS = {
    "a holder is superseded": (
        [keyed_spec("doc", 0, 0, dedup="a")],
        [superseding_spec(1, 1), keyed_spec("doc", 2, 2, dedup="a")],
    ),
    "a new holder is superseded": (
        [],
        [
            superseding_spec(1, 1, dedup="a"),
            superseding_spec(2, 2),
            superseding_spec(3, 3, dedup="a"),
        ],
    ),
    "a holder leaves the key in time": (
        [keyed_spec("doc", 0, 0, dedup="a")],
        [keyed_spec("other", 1, 1, dedup=REPLACE), superseding_spec(2, 2)],
    ),
    "a holder gets the key in time": (
        [keyed_spec("other", 0, 0, dedup="a")],
        [keyed_spec("doc", 1, 1, dedup=REPLACE), superseding_spec(2, 2)],
    ),
    "a new holder has expired": (
        [],
        [
            add.using(dedup="a", expires=datetime(2020, 1, 1, tzinfo=UTC)).spec(1, 1),
            spec("a"),
        ],
    ),
    "a new holder is postponed and extended": (
        [],
        [
            spec("a", 1, 1, ttl=60),
            add.using(dedup=Dedup("a", replace=True, postpone=True), delay=600).spec(
                2, 2
            ),
            spec("a", ttl=60, extend=True),
        ],
    ),
}


@with_and_without_transaction
@pytest.mark.parametrize("name", SCENARIOS)
def test_batch_is_equivalent_to_sequential_dispatches(name, inside):
    before, specs = SCENARIOS[name]
    seen = []
    for batches in ([[item] for item in specs], [specs]):
        Job.objects.all().delete()
        Job.objects.dispatch_many(before)
        results = [item for batch in batches for item in dispatch_many(batch, inside)]
        jobs = list(Job.objects.order_by("pk"))
        due = set(Job.objects.due())
        seen.append(
            (
                [(jobs.index(item.job), item.outcome) for item in results],
                [
                    (compared_columns(vars(job)), job.concurrency_key, job in due)
                    for job in jobs
                ],
            )
        )
    assert seen[0] == seen[1]


def test_specs_superseding_only_own_keys_stay_in_one_batch():
    """An unsplit batch takes its dedup ids in sorted order, with a single lookup."""
    specs = [superseding_spec(n, n, dedup=f"id {n}", key=f"key {n}") for n in range(4)]
    dispatch_many(specs[:2])
    with mock.patch.object(
        duplicates, "find_jobs_by_dedup_key", wraps=duplicates.find_jobs_by_dedup_key
    ) as find:
        dispatch_many(specs)
    assert find.call_count == 1


@with_and_without_transaction
def test_several_dispatches_to_one_holder(inside):
    """Every duplicate is counted, and the last replacement wins."""
    create_holders(1)
    results = dispatch_many(
        [
            spec("0"),
            spec("0", 3, 3, replace=True),
            spec("0", 4, 4, replace=True),
            spec("0"),
        ],
        inside,
    )
    assert [item.outcome for item in results] == [
        "skipped",
        "replaced",
        "replaced",
        "skipped",
    ]
    (row,) = table().values()
    assert (row["args"], row["suppressed"]) == ([4, 4], 4)


@with_and_without_transaction
@pytest.mark.parametrize("state", ["new", *TRAITS])
def test_query_count_is_independent_of_batch_size(inside, state):
    """A batch of 60 ids takes as many statements as one of 20."""
    counts = []
    for size in (20, 60):
        Job.objects.all().delete()
        if state != "new":
            create_holders(size, **TRAITS[state])
        specs = [spec(str(n)) for n in range(size)]
        random.Random(1).shuffle(specs)
        with capture_statements() as sent:
            outcomes = {item.outcome for item in dispatch_many(specs, inside)}
        assert outcomes == {"added" if state in ("new", "succeeded") else "skipped"}
        inserts = [item for item in sent if item.startswith("INSERT")]
        assert len(inserts) <= 3 and len(sent) - len(inserts) <= 16
        counts.append(len(sent))
    assert counts[0] == counts[1]


@pytest.mark.parametrize("known", [0, 1000])
def test_thousands_of_shuffled_ids(known):
    """Each dedup id is stored once, and job ids follow the order of the specs."""
    create_holders(known)
    names = [str(n) for n in range(2500)]
    random.Random(3).shuffle(names)
    results = Job.objects.dispatch_many(spec(name) for name in names)
    assert [item.job.dedup_id for item in results] == names
    assert Counter(item.outcome.value for item in results) == Counter(
        {"added": 2500 - known, **({"skipped": known} if known else {})}
    )
    new = [item.job.pk for item in results if item.added]
    assert new == sorted(new)
    assert Job.objects.filter(dedup_id__isnull=False).count() == 2500
    stored = dict(Job.objects.values_list("pk", "dedup_id"))
    assert all(stored[item.job.pk] == item.job.dedup_id for item in results)
    assert not Job.objects.filter(released_dedup_id__isnull=False).exists()


@pytest.mark.server
@pytest.mark.skipif(settings.DATABASE == "sqlite", reason="SQLite has no row locks")
def test_holders_are_locked_by_ascending_primary_key():
    """Each chunk is locked in one ordered statement, whatever the order of the specs."""
    create_holders(5, succeeded=True)
    with capture_statements() as sent:
        Job.objects.dispatch_many([spec(str(n)) for n in (3, 1, 4, 0, 2)])
    (lock,) = [sql for sql in sent if "FOR UPDATE" in sql]
    assert "ORDER BY" in lock
    assert Job.objects.filter(released_dedup_id__isnull=False).count() == 5


def test_skipped_dispatches_are_counted_if_another_holder_is_deleted():
    specs = [spec(key, ttl=60) for key in "ab"]
    dispatch_many(specs)
    for job in claim():
        settle_with_retry(job)
    with transaction.atomic():
        deleted, kept = (job for job, _ in dispatch_many(specs))
        deleted.delete()
    assert Job.objects.get(pk=kept.pk).suppressed == 1
