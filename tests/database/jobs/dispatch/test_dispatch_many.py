"""Tests for dispatch_many(): result order, atomicity and deduplication."""

import contextlib
import datetime as dt

import pytest
from django.db import (
    DatabaseError,
    IntegrityError,
    connection,
    transaction,
)
from django.db.models.signals import post_init

from django_leasequeue import Dedup, JobSpec, db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.dedup import DispatchOutcome
from django_leasequeue.exceptions import DedupConflict
from django_leasequeue.jobs.dispatch import insert
from django_leasequeue.models.job import Dependency, Expiry, GroupWait, Job
from django_leasequeue.outcomes import Succeeded
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import (
    capture_statements,
    claim,
    connection_lost_error,
    crash_after_statements,
    deadlock_error,
    ids,
    row,
    table,
    temporary_task,
)
from tests.support.typed_values import OldAction, deploy
from tests.tasks import add, record_effect

pytestmark = pytest.mark.server

LARGE_BATCH_SIZE = 10_000


def dispatch_many(specs, using="default"):
    return Job.objects.using(using).dispatch_many(specs)


@pytest.fixture
def small_chunks(monkeypatch):
    """Limit each INSERT to ten rows, so that a few dozen jobs need several."""
    monkeypatch.setattr(insert, "MAX_ROWS_PER_INSERT", 10)


def results_match_specs(results):
    """Return whether the nth result's job is the row stored for add(n, 0)."""
    stored = dict(Job.objects.values_list("id", "args"))
    return [stored[result.job.id] for result in results] == [
        [number, 0] for number in range(len(results))
    ]


# --- Large batches


def test_ten_thousand_jobs():
    """Each spec gets a result with its own row's id, in order, and the ids ascend."""
    with capture_statements() as seen:
        results = dispatch_many(
            add.spec(number, 0) for number in range(LARGE_BATCH_SIZE)
        )
    # Chunks must be small enough for every server, but large enough to be fast.
    assert 10 <= len([sql for sql in seen if sql.startswith("INSERT INTO")]) <= 500
    assert len(results) == Job.objects.count() == LARGE_BATCH_SIZE
    assert all(result.added for result in results)
    assert results_match_specs(results)
    job_ids = ids(result.job for result in results)
    assert job_ids == sorted(job_ids)


@pytest.mark.parametrize("step", [3, 10])
def test_auto_increment_step_greater_than_one(step, small_chunks):
    """Ids are correct when the server leaves gaps between them, as clusters do."""
    if connection.features.can_return_rows_from_bulk_insert:
        pytest.skip("The INSERT returns the ids on this database")
    with connection.cursor() as cursor:
        cursor.execute(f"SET SESSION auto_increment_increment = {step}")
        try:
            results = dispatch_many(add.spec(number, 0) for number in range(25))
        finally:
            cursor.execute("SET SESSION auto_increment_increment = 1")
    assert results_match_specs(results)
    assert results[1].job.id - results[0].job.id == step


@pytest.mark.django_db(transaction=True)
def test_twenty_megabyte_batch():
    """A hundred jobs of 200 KB exceed what a server accepts in one packet."""
    with temporary_task(lambda text: None, name="taker") as taker:
        results = dispatch_many(
            taker.spec(f"{number:03}" + "x" * 200_000) for number in range(100)
        )
    stored = dict(Job.objects.values_list("id", "args"))
    for number, result in enumerate(results):
        [text] = stored[result.job.id]
        assert text[:3] == f"{number:03}"
        assert len(text) == 200_003


def test_large_meta_splits_inserts():
    """The size of meta counts towards the size of a statement, like that of arguments."""
    specs = [add.using(meta={"x": "y" * 900_000}).spec(1, 2) for _ in range(20)]
    with capture_statements() as seen:
        dispatch_many(specs)
    inserts = [sql for sql in seen if sql.startswith("INSERT INTO")]
    assert len(inserts) >= 5


def test_empty_batch():
    """An empty batch sends no query and returns an empty list."""
    with capture_statements() as seen:
        assert dispatch_many([]) == dispatch_many(iter(())) == []
    assert seen == []


def test_columns_match_single_dispatch(settings):
    """Every column is what a single dispatch would have stored."""
    settings.LEASEQUEUE = {"QUEUES": {"mail": {"MAX_ATTEMPTS": 7}}}
    at = dt.datetime(2031, 1, 2, 3, 4, 5, 678, tzinfo=dt.UTC)
    with (
        temporary_task(lambda a, b=None: None, name="plain") as plain,
        temporary_task(
            lambda a, b=None: None,
            name="full",
            queue="mail",
            priority=5,
            max_attempts=3,
            max_recoveries=9,
            dedup=lambda a, b=None: f"order:{a}",
        ) as full,
    ):
        specs = [
            plain.spec(1),
            plain.using(queue="mail", meta={"m": [1]}, group="g", priority=-9).spec(
                1, b=2
            ),
            plain.using(run_at=at, max_attempts=2).spec(1),
            full.spec(1),
            full.using(dedup=Dedup("k", ttl=60, until="removed"), delay=60).spec(2),
            JobSpec("full", [3], dedup="j", queue="slow"),
        ]
        bulk = [row(result.job) for result in dispatch_many(specs)]
        Job.objects.all().delete()
        singles = []
        for spec in specs:
            options = {
                name: getattr(spec, name)
                for name in JobSpec._fields
                if name not in ("task", "args", "kwargs")
            }
            result = Job.objects.dispatch(spec.task, spec.args, spec.kwargs, **options)
            singles.append(row(result.job))
    for left, right in zip(bulk, singles, strict=True):
        # last_token holds the marker by which inserted rows are read back on MySQL.
        for name in ("id", "nonce", "last_token"):
            left.pop(name), right.pop(name)
        # Relative times are compared as offsets from the row's created_at.
        for values in (left, right):
            start = values.pop("created_at")
            for name in ("run_at", "dedup_until"):
                if values[name] is not None and values[name] != at:
                    values[name] -= start
        assert left == right


def test_returned_jobs_match_rows():
    """The returned jobs have their rows' values, including database-generated times."""
    specs = [
        add.using(dedup=Dedup(f"k{n}", ttl=60), delay=n).spec(n, 0) for n in (2, 1, 3)
    ]
    for result in dispatch_many([*specs, specs[0]]):
        for name, value in row(result.job).items():
            if name != "last_token":
                assert getattr(result.job, name) == value, name


# --- JobSeries: specs that differ only in their arguments


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"queue": "ä", "group": "50%s", "priority": -3, "delay": 60, "timeout": 5},
        {"run_at": dt.datetime(2031, 1, 2, tzinfo=dt.UTC), "max_attempts": 4},
        {"queue": "limited"},
    ],
)
def test_series_is_stored_like_single_dispatches(options, settings):
    """The returned jobs match their rows and share no mutable values."""
    settings.LEASEQUEUE = {"QUEUES": {"limited": {"RATE": {"limit": 5, "per": 1}}}}
    bound = add.using(**options)
    specs = [bound.spec(1, b=2), bound.spec([3], 4), bound.spec(a=5, b=6)]
    jobs = [result.job for result in dispatch_many(specs)]
    for spec, job in zip(specs, jobs, strict=True):
        stored, single = row(job), row(bound.dispatch(*spec.args, **spec.kwargs).job)
        assert {name: getattr(job, name) for name in stored} == stored
        for values in (stored, single):
            start = values.pop("created_at")
            values["run_at"] -= options.get("run_at", start)
            del values["id"], values["nonce"], values["last_token"]
        assert stored == single
    for name in ("args", "kwargs", "meta", "errors", "_state"):
        assert len({id(getattr(job, name)) for job in jobs}) == 3, name


def test_series_stores_the_names_of_each_job():
    with deploy(OldAction | None) as task:
        specs = [task.spec(value) for value in (None, *OldAction, None)]
        for spec, (job, _) in zip(specs, dispatch_many(specs), strict=True):
            expected = task.dispatch(*spec.args).job.trace_context
            assert job.trace_context == row(job)["trace_context"] == expected


@pytest.mark.parametrize("option", ["expires", "after_group", "after"])
def test_series_creates_related_rows(option):
    value, model = {
        "expires": (60, Expiry),
        "after_group": ("g", GroupWait),
        "after": (JobFactory(group="g"), Dependency),
    }[option]
    bound = add.using(**{option: value})
    dispatch_many([bound.spec(1, 2), bound.spec(3, 4)])
    assert model.objects.count() == 2


def test_long_series_stores_arguments_intact():
    texts = ['"', "\\", "\n", "%s", "ä\U0001f600", "'; --", None, 1e22, 2**70]
    texts = [*texts, "x" * 1000] * 10
    bound = add.using(group="ä", delay=1)
    results = dispatch_many(bound.spec(text, b=n) for n, text in enumerate(texts))
    assert list(Job.objects.order_by("id").values_list("id", "args", "kwargs")) == [
        (results[n].job.id, [text], {"b": n}) for n, text in enumerate(texts)
    ]


def long_series():
    return [add.spec(number, 0) for number in range(100)]


def raise_error(*args, **kwargs):
    raise ZeroDivisionError


@contextlib.contextmanager
def post_init_receiver(receiver):
    post_init.connect(receiver, sender=Job)
    try:
        yield
    finally:
        post_init.disconnect(receiver, sender=Job)


def test_post_init_receiver_error_stores_nothing():
    with post_init_receiver(raise_error), pytest.raises(ZeroDivisionError):
        dispatch_many([add.spec(1, 2), add.spec(3, 4)])
    assert not Job.objects.exists()


def test_post_init_receiver_sees_ids_and_can_query():
    seen = []

    def look(instance, **kwargs):
        seen.append(Job.objects.filter(pk=instance.pk).exists())

    with post_init_receiver(look):
        dispatch_many(long_series())
    assert seen == [True] * 100


@pytest.mark.django_db(transaction=True)
def test_error_while_building_instances_stores_nothing(monkeypatch):
    monkeypatch.setattr(db, "build_inserted_instances", raise_error)
    with pytest.raises(ZeroDivisionError):
        dispatch_many(long_series())
    assert not Job.objects.exists()


@pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only")
def test_stale_sequence_error_names_fix_and_keeps_transaction():
    kept = JobFactory()
    with connection.cursor() as cursor:
        sequence = "pg_get_serial_sequence('leasequeue_job', 'id')"
        cursor.execute(f"SELECT setval({sequence}, %s, false)", [kept.pk])
    with pytest.raises(IntegrityError) as caught:
        dispatch_many(long_series())
    assert "sqlsequencereset" in caught.value.__notes__[0]
    assert set(table()) == {kept.pk}
    assert results_match_specs(dispatch_many(long_series()))


# --- Atomicity


INVALID_SPECS = [
    (add.spec(1, {2}), TypeError),
    (add.spec(1), TypeError),
    (add.using(dedup="").spec(1, 2), ValueError),
    (add.using(run_at=dt.datetime(2026, 1, 2)).spec(1, 2), ValueError),  # noqa: DTZ001
    (add.using(delay=1e300).spec(1, 2), ValueError),
    (JobSpec("tests.tasks.gone"), LookupError),
    (add, TypeError),
]


@pytest.mark.parametrize("spec, kind", INVALID_SPECS)
@pytest.mark.parametrize("inside", [False, True])
def test_one_invalid_spec_rejects_batch(spec, kind, inside):
    """The error names the invalid spec and is raised before anything is written."""
    specs = [add.using(dedup=f"k{number}").spec(number, 0) for number in range(60)]
    specs[57] = spec
    with capture_statements() as seen, pytest.raises(kind) as caught:
        if inside:
            with transaction.atomic():
                dispatch_many(specs)
        else:
            dispatch_many(specs)
    assert any("spec 57" in note for note in caught.value.__notes__)
    assert not [sql for sql in seen if "leasequeue_job" in sql]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("keyed", [False, True])
def test_all_or_nothing(keyed, small_chunks):
    """No part of the batch is stored, whichever statement the process dies before."""
    specs = [
        add.using(dedup=f"k{number}" if keyed else None).spec(number, 0)
        for number in range(35)
    ]
    for passed in range(100):
        try:
            with crash_after_statements(passed):
                results = dispatch_many(specs)
            break
        except DatabaseError:
            assert not Job.objects.exists()
    assert passed >= 3
    assert results_match_specs(results)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("keyed", [False, True])
def test_transient_error_is_retried(keyed, small_chunks):
    """After a deadlock, the whole batch is retried and stored once."""
    specs = [
        add.using(dedup=f"k{number}" if keyed else None).spec(number, 0)
        for number in range(15)
    ]
    with failing_statements(deadlock_error(), times=2, match="INSERT INTO") as refused:
        results = dispatch_many(specs)
    assert len(refused) == 2
    assert Job.objects.count() == 15
    assert results_match_specs(results)


@pytest.mark.django_db(transaction=True)
def test_batch_is_not_retried_after_lost_connection():
    """The batch may have been stored, so a retry could run every job twice."""
    lost = failing_statements(connection_lost_error(), times=10**6, match="INSERT INTO")
    with lost as refused, pytest.raises(DatabaseError):
        dispatch_many([add.spec(1, 2)])
    assert len(refused) == 1


@pytest.mark.django_db(transaction=True)
def test_batch_joins_caller_transaction():
    """The batch commits and rolls back with the caller's transaction."""
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        dispatch_many([add.spec(1, 2), add.using(dedup="k").spec(1, 2)])
        raise ZeroDivisionError
    assert table() == {}
    with transaction.atomic():
        dispatch_many([add.spec(1, 2), add.using(dedup="k").spec(1, 2)])
    assert len(table()) == 2


# --- Dedup ids


def outcomes(results):
    return [result.outcome.value for result in results]


def keyed(*dedup_ids, **options):
    return [
        add.using(dedup=dedup_id, **options).spec(number, 0)
        for number, dedup_id in enumerate(dedup_ids)
    ]


def test_held_and_repeated_dedup_ids():
    """Each id gets one row. An existing holder wins, or else the first spec in the batch."""
    holder = Job.objects.dispatch(add, [1, 2], dedup="k").job
    results = dispatch_many(keyed("k", "k", "j"))
    assert outcomes(results) == ["skipped", "skipped", "added"]
    assert results[0].job.id == results[1].job.id == holder.id
    assert row(holder)["suppressed"] == 2
    results = dispatch_many(keyed("m", "m"))
    assert outcomes(results) == ["added", "skipped"]
    assert results[0].job.id == results[1].job.id
    assert row(results[0].job)["suppressed"] == 1
    assert sorted(Job.objects.values_list("dedup_id", flat=True)) == ["j", "k", "m"]


def test_dedup_ids_are_scoped_to_queue():
    """The same dedup id in two queues creates two jobs."""
    results = dispatch_many(
        [*keyed("k", queue="a"), *keyed("k", queue="b"), *keyed("k", queue="a")]
    )
    assert outcomes(results) == ["added", "added", "skipped"]


def test_unsorted_dedup_ids_keep_spec_order(small_chunks):
    """Results and job ids follow the order of the specs, not that of the dedup ids."""
    dedup_ids = [f"k{(number * 17) % 61:04}" for number in range(61)]
    results = dispatch_many(keyed(*dedup_ids))
    assert results_match_specs(results)
    job_ids = ids(result.job for result in results)
    assert job_ids == sorted(job_ids)
    for result, dedup_id in zip(results, dedup_ids, strict=True):
        assert row(result.job)["dedup_id"] == result.job.dedup_id == dedup_id


def test_dedup_ids_of_finished_holders_are_taken_over():
    former = dispatch_many(keyed("a", "b", "c"))
    claimed = claim()
    Job.objects.settle([(job, Succeeded()) for job in claimed[:2]])
    results = dispatch_many(keyed("c", "b", "a", "d"))
    assert outcomes(results) == ["skipped", "added", "added", "added"]
    assert results[0].job.id == former[2].job.id
    assert row(former[0].job)["released_dedup_id"] == "a"


@pytest.mark.parametrize("state", ["pending", "leased", "succeeded"])
def test_dedup_id_held_by_other_task_rejects_batch(state):
    """The batch is rejected before anything is written."""
    traits = {} if state == "pending" else {state: True}
    JobFactory(queue="default", dedup_id="k", dedup_hold="removed", **traits)
    before = table()
    specs = [*keyed("j", "i"), record_effect.using(dedup="k").spec("x")]
    with pytest.raises(DedupConflict) as caught:
        dispatch_many(specs)
    assert caught.value.owner_task == "tests.tasks.add"
    assert table() == before


def test_two_tasks_with_same_dedup_id_in_batch():
    """Neither job is stored, since only the caller can decide which one is meant."""
    with pytest.raises(DedupConflict):
        dispatch_many([*keyed("k"), record_effect.using(dedup="k").spec("x")])
    assert table() == {}


def test_extend_and_replace_in_batch():
    """A batch extends and replaces as single dispatches do."""
    first = Job.objects.dispatch(add, [1, 2], dedup=Dedup("k", ttl=60), delay=60).job
    Job.objects.filter(pk=first.id).update(dedup_until=DatabaseNow(50))
    before = row(first)
    asked = Dedup("k", ttl=60, extend=True)
    swap = Dedup("j", replace=True)
    Job.objects.dispatch(add, [1, 2], dedup="j")
    results = dispatch_many(
        [add.using(dedup=asked).spec(8, 9), add.using(dedup=swap).spec(8, 9)]
    )
    assert [result.outcome for result in results] == [
        *(DispatchOutcome.EXTENDED, DispatchOutcome.REPLACED),
    ]
    assert row(first)["dedup_until"] > before["dedup_until"]
    assert row(first)["args"] == [1, 2]
    assert row(results[1].job)["args"] == [8, 9]


@pytest.mark.django_db(transaction=True)
def test_duplicates_in_batch_leave_transaction_usable():
    """The caller's transaction continues and commits."""
    with transaction.atomic():
        dispatch_many(keyed("k", "j"))
        results = dispatch_many(keyed("j", "k", "k"))
        Effect.objects.create(name="after")
    assert outcomes(results) == ["skipped"] * 3
    assert len(table()) == 2
    assert Effect.objects.count() == 1


@pytest.mark.django_db(databases=["default", "other"])
def test_other_database():
    """`using(alias)` stores the whole batch in that database."""
    dispatch_many(keyed("k"))
    results = dispatch_many(keyed("k", "j"), using="other")
    assert outcomes(results) == ["added", "added"]
    assert len(table()) == 1
    assert set(table(using="other")) == set(ids(result.job for result in results))


def test_circular_after_group_is_rejected():
    specs = [add.using(group=a, after_group=b).spec(1, 2) for a, b in ("gh", "hg")]
    with pytest.raises(ValueError, match="would wait for each other"):
        dispatch_many(specs)
    assert not Job.objects.exists()
