"""Tests for dedup ids: exact comparison, insert races, and ids from a callable."""

from unittest import mock

import pytest
from django.core import checks
from django.db import connection, models
from django.db.models.signals import post_init

from django_leasequeue import Dedup
from django_leasequeue.dedup import MAX_DEDUP_ID_LENGTH
from django_leasequeue.jobs.dispatch import duplicates
from django_leasequeue.models import Job
from tests.support.job_rows import claim, row, temporary_task
from tests.tasks import add


def dispatch(dedup, task=add, args=(1, 2), **options):
    return Job.objects.dispatch(task, args, dedup=dedup, **options)


def test_database_has_unique_constraint():
    """The database has an unconditional unique index on (queue, dedup_id), with no
    check warning.
    """
    with connection.cursor() as cursor:
        constraints = connection.introspection.get_constraints(
            cursor, Job._meta.db_table
        )
    unique = [
        item
        for item in constraints.values()
        if item["columns"] == ["queue", "dedup_id"]
    ]
    assert [item["unique"] for item in unique] == [True]
    (declared,) = [
        item
        for item in Job._meta.constraints
        if isinstance(item, models.UniqueConstraint) and "dedup_id" in item.fields
    ]
    assert declared.condition is None
    messages = checks.run_checks(databases=["default"])
    assert [
        item for item in messages if item.id.startswith("models.") and item.obj is Job
    ] == []


# Dedup ids that resemble parts of a database error message, and ids of maximum length.
TRICKY_IDS = [
    "k' for key 'leasequeue_job.PRIMARY",
    "k' for key 'PRIMARY'",
    'k")',
    "%s %(id)s %",
    "leasequeue_job_pkey",
    "default-k",
    "a\nb\tc",
    "k" * MAX_DEDUP_ID_LENGTH,
    "\U0001f4a9" * MAX_DEDUP_ID_LENGTH,
    "'" * MAX_DEDUP_ID_LENGTH,
]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("dedup", TRICKY_IDS, ids=range(len(TRICKY_IDS)))
def test_lost_insert_race_is_recognized_for_any_id(dedup):
    """Databases include the id, possibly truncated, in the IntegrityError message."""
    real = duplicates.find_jobs_by_dedup_key
    lookups = []

    def late(*args, **options):
        lookups.append(args)
        return {} if len(lookups) == 1 else real(*args, **options)

    winner = dispatch(dedup).job
    with mock.patch.object(duplicates, "find_jobs_by_dedup_key", late):
        result = dispatch(dedup)
    assert len(lookups) == 2
    assert (result.job.pk, result.outcome) == (winner.pk, "skipped")
    assert row(winner)["dedup_id"] == dedup


def test_holder_is_found_with_post_init_receiver():
    """With a post_init receiver, the holder is built through the model's constructor."""
    instance_types = []

    def hear(instance, **kwargs):
        instance_types.append(type(instance))

    holder = dispatch("k").job
    post_init.connect(hear)
    try:
        result = dispatch("k")
    finally:
        post_init.disconnect(hear)
    assert (result.job.pk, result.outcome, Job in instance_types) == (
        holder.pk,
        "skipped",
        True,
    )


def test_dedup_ids_are_not_normalized():
    """Composed and decomposed letters, full-width digits and joined emoji stay distinct."""
    pairs = [
        ("\u00e9", "e\u0301"),
        ("1", "\uff11"),
        ("\ufb01", "fi"),
        ("\u0130", "i\u0307"),
        ("\U0001f468\u200d\U0001f469", "\U0001f468\U0001f469"),
        ("a", "a\u200b"),
        ("a", "a "),
        ("A", "a"),
    ]
    for number, pair in enumerate(pairs):
        made = [dispatch(f"{number}{word}").job.pk for word in pair]
        assert len(set(made)) == 2
        assert [dispatch(f"{number}{word}").job.pk for word in pair] == made


# --- Dedup ids from a callable on the task


def test_callable_computes_id_from_arguments():
    """The callable receives the task's arguments, however the job is dispatched."""
    with temporary_task(
        lambda order_id, express=False: None,
        name="receipt",
        dedup=lambda order_id, express=False: f"receipt:{order_id}:{express}",
    ) as receipt:
        first = receipt.dispatch(7)
        assert first.job.dedup_id == "receipt:7:False"
        assert Job.objects.dispatch("receipt", [7]).job.pk == first.job.pk
        assert Job.objects.dispatch_many([receipt.spec(7)])[0].job.pk == first.job.pk
        assert receipt.dispatch(8).added
        assert receipt.dispatch(order_id=7, express=True).added
        # A dedup id passed to using() overrides the task's callable.
        assert receipt.using(dedup="mine").dispatch(7).job.dedup_id == "mine"


def test_callable_may_return_dedup_object():
    """The flags of a returned Dedup apply as they do in a dispatch."""
    with temporary_task(
        lambda order_id: None,
        name="receipt",
        dedup=lambda order_id: Dedup(f"receipt:{order_id % 10}", ttl=60, replace=True),
    ) as receipt:
        first = receipt.dispatch(7).job
        result = receipt.dispatch(17)
    assert (result.job.pk, result.outcome) == (first.pk, "replaced")
    assert row(first)["args"] == [17]
    assert row(first)["dedup_until"] is not None


def test_callable_may_return_none():
    """Returning None disables deduplication for that dispatch."""
    with temporary_task(
        lambda order_id: None,
        name="receipt",
        dedup=lambda order_id: None if order_id is None else f"receipt:{order_id}",
    ) as receipt:
        assert receipt.dispatch(None).added
        assert receipt.dispatch(None).added
        assert receipt.dispatch(1).added
        assert not receipt.dispatch(1).added


@pytest.mark.parametrize(
    ("made", "error"), [("", ValueError), (7, TypeError), ("k" * 511, ValueError)]
)
def test_invalid_id_from_callable_is_rejected(made, error):
    """The error is raised before anything is written."""
    with (
        temporary_task(lambda: None, name="receipt", dedup=lambda: made) as receipt,
        pytest.raises(error, match="dedup id"),
    ):
        receipt.dispatch()
    assert not Job.objects.exists()


# --- What the holder records about suppressed dispatches


@pytest.mark.django_db(transaction=True)
def test_suppressed_dispatches_are_counted():
    """The holder records how many dispatches it absorbed and the time of the last one."""
    job = dispatch(Dedup("k", ttl=600, until="finished")).job
    assert (row(job)["suppressed"], row(job)["last_suppressed_at"]) == (0, None)
    times = []
    for flags in [{}, {"replace": True}, {"ttl": 600, "extend": True}, {}]:
        dispatch(Dedup("k", **flags))
        times.append(row(job)["last_suppressed_at"])
    Job.objects.dispatch_many([add.using(dedup="k").spec(1, 2) for _ in range(3)])
    (running,) = claim()
    dispatch("k")
    dispatch(Dedup("k", rerun=True))
    after = row(running)
    assert after["suppressed"] == 9
    assert times == sorted(times)
    assert after["last_suppressed_at"] > times[-1]


@pytest.mark.django_db(transaction=True)
def test_returned_holder_reflects_update():
    """The returned job's arguments, times and count match the row."""
    job = dispatch(Dedup("k", ttl=600)).job
    result = dispatch(
        Dedup("k", ttl=9, extend=True, replace=True, postpone=True),
        args=[3, 4],
        delay=3600,
    )
    stored = row(job)
    for name in ("args", "kwargs", "run_at", "dedup_until", "suppressed", "status"):
        assert getattr(result.job, name) == stored[name]
    assert result.job.args == [3, 4]
