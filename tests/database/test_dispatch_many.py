"""dispatch_many: ids in order on every database, all or nothing, one job an id."""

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
from django_leasequeue.jobs import insert
from django_leasequeue.models.job import Dependency, Expiry, GroupWait, Job
from django_leasequeue.outcomes import Succeeded
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.helpers import failing
from tests.support.job_rows import (
    claim,
    connection_lost,
    deadlock,
    ending_after,
    ids,
    isolation,
    row,
    statements,
    table,
    temporary_task,
)
from tests.tasks import add, record_effect

MANY = 10_000


def many(specs, using="default"):
    return Job.objects.using(using).dispatch_many(specs)


@pytest.fixture
def small_chunks(monkeypatch):
    """Ten rows to a statement, so that a few dozen jobs need several."""
    monkeypatch.setattr(insert, "ROWS", 10)


def in_order(answers):
    """Whether each answer's job is the row of its own spec, add(number, 0)."""
    stored = dict(Job.objects.values_list("id", "args"))
    return [stored[answer.job.id] for answer in answers] == [
        [number, 0] for number in range(len(answers))
    ]


# --- Many rows


def test_109_ten_thousand():
    """One answer a spec, in order, each with the id of its own row; ids ascend."""
    with statements() as seen:
        answers = many(add.spec(number, 0) for number in range(MANY))
    # Small enough for every server, and not so small that it takes for ever.
    assert 10 <= len([sql for sql in seen if sql.startswith("INSERT INTO")]) <= 500
    assert len(answers) == Job.objects.count() == MANY
    assert all(answer.added for answer in answers)
    assert in_order(answers)
    found = ids(answer.job for answer in answers)
    assert found == sorted(found)


@pytest.mark.parametrize("step", [3, 10])
def test_ids_any_distance_apart(step, small_chunks):
    """Where the server leaves gaps between ids (a cluster's setting), none is guessed."""
    if connection.features.can_return_rows_from_bulk_insert:
        pytest.skip("the insert itself returns the ids")
    with connection.cursor() as cursor:
        cursor.execute(f"SET SESSION auto_increment_increment = {step}")
        try:
            answers = many(add.spec(number, 0) for number in range(25))
        finally:
            cursor.execute("SET SESSION auto_increment_increment = 1")
    assert in_order(answers)
    assert answers[1].job.id - answers[0].job.id == step


@pytest.mark.django_db(transaction=True)
def test_109_twenty_megabytes():
    """A hundred jobs of 200 KB: above what a server takes in one packet."""
    with temporary_task(lambda text: None, name="taker") as taker:
        answers = many(
            taker.spec(f"{number:03}" + "x" * 200_000) for number in range(100)
        )
    stored = dict(Job.objects.values_list("id", "args"))
    for number, answer in enumerate(answers):
        [text] = stored[answer.job.id]
        assert text[:3] == f"{number:03}"
        assert len(text) == 200_003


def test_109_large_metas():
    """What is not arguments counts as well."""
    specs = [add.using(meta={"x": "y" * 900_000}).spec(1, 2) for _ in range(20)]
    with statements() as seen:
        many(specs)
    inserts = [sql for sql in seen if sql.startswith("INSERT INTO")]
    assert len(inserts) >= 5


def test_nothing():
    """No specs: no statement, no answers."""
    with statements() as seen:
        assert many([]) == many(iter(())) == []
    assert seen == []


def test_111_the_same_as_one_by_one(settings):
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
        bulk = [row(answer.job) for answer in many(specs)]
        Job.objects.all().delete()
        singles = []
        for spec in specs:
            options = {
                name: getattr(spec, name)
                for name in JobSpec._fields
                if name not in ("task", "args", "kwargs")
            }
            answer = Job.objects.dispatch(spec.task, spec.args, spec.kwargs, **options)
            singles.append(row(answer.job))
    for left, right in zip(bulk, singles, strict=True):
        # last_token holds the mark by which MySQL's rows are read back.
        for name in ("id", "nonce", "last_token"):
            left.pop(name), right.pop(name)
        # Times from now on are compared by their distance from the row's own start.
        for values in (left, right):
            start = values.pop("created_at")
            for name in ("run_at", "dedup_until"):
                if values[name] is not None and values[name] != at:
                    values[name] -= start
        assert left == right


def test_the_jobs_that_are_returned():
    """They read like their rows, times included."""
    specs = [
        add.using(dedup=Dedup(f"k{n}", ttl=60), delay=n).spec(n, 0) for n in (2, 1, 3)
    ]
    for answer in many([*specs, specs[0]]):
        for name, value in row(answer.job).items():
            if name != "last_token":
                assert getattr(answer.job, name) == value, name


# --- Specs that differ only in their arguments


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"queue": "ä", "group": "50%s", "priority": -3, "delay": 60, "timeout": 5},
        {"run_at": dt.datetime(2031, 1, 2, tzinfo=dt.UTC), "max_attempts": 4},
        {"queue": "limited"},
    ],
)
def test_a_series_is_stored_as_one_by_one(options, settings):
    """The jobs read like their rows, and each has its own arguments, meta and errors."""
    settings.LEASEQUEUE = {"QUEUES": {"limited": {"RATE": {"limit": 5, "per": 1}}}}
    bound = add.using(**options)
    specs = [bound.spec(1, b=2), bound.spec([3], 4), bound.spec(a=5, b=6)]
    jobs = [answer.job for answer in many(specs)]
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


@pytest.mark.parametrize("option", ["expires", "after_group", "after"])
def test_a_series_gets_its_rows_in_other_tables(option):
    value, model = {
        "expires": (60, Expiry),
        "after_group": ("g", GroupWait),
        "after": (JobFactory(group="g"), Dependency),
    }[option]
    bound = add.using(**{option: value})
    many([bound.spec(1, 2), bound.spec(3, 4)])
    assert model.objects.count() == 2


@pytest.mark.parametrize("length", [996, 997])
def test_every_text_of_a_long_series_arrives(length):
    """MySQL takes arguments of up to 1,000 characters of JSON in another form."""
    texts = ['"', "\\", "\n", "%s", "ä\U0001f600", "'; --", None, 1e22, 2**70]
    texts = [*texts, "x" * length] * 10
    bound = add.using(group="ä", delay=1)
    with statements() as seen:
        answers = many(bound.spec(text, b=n) for n, text in enumerate(texts))
    assert list(Job.objects.order_by("id").values_list("id", "args", "kwargs")) == [
        (answers[n].job.id, [text], {"b": n}) for n, text in enumerate(texts)
    ]
    is_mysql = connection.display_name == "MySQL"
    assert any("JSON_TABLE" in sql for sql in seen) == (is_mysql and length == 996)


@pytest.mark.skipif(connection.vendor != "mysql", reason="InnoDB's lock")
def test_no_insert_from_a_select_where_it_would_block_other_inserts():
    def in_mode_1(execute, sql, *rest):
        return execute(sql.replace("@@innodb_autoinc_lock_mode", "1"), *rest)

    with connection.execute_wrapper(in_mode_1), statements() as seen:
        many(add.spec(number, 0) for number in range(100))
    assert not any("JSON_TABLE" in sql for sql in seen)


@pytest.mark.skipif(connection.vendor != "mysql", reason="MySQL's binary log")
@pytest.mark.django_db(transaction=True)
def test_no_insert_from_a_select_where_a_replica_could_give_other_ids():
    with isolation("repeatable read"), transaction.atomic(), statements() as seen:
        many(add.spec(number, 0) for number in range(100))
    assert not any("JSON_TABLE" in sql for sql in seen)


def long_series():
    return [add.spec(number, 0) for number in range(100)]


def refuse(*args, **kwargs):
    raise ZeroDivisionError


@contextlib.contextmanager
def told_of_instances(receiver):
    post_init.connect(receiver, sender=Job)
    try:
        yield
    finally:
        post_init.disconnect(receiver, sender=Job)


def test_an_error_of_a_receiver_of_instances_stores_nothing():
    with told_of_instances(refuse), pytest.raises(ZeroDivisionError):
        many([add.spec(1, 2), add.spec(3, 4)])
    assert not Job.objects.exists()


def test_a_receiver_of_instances_sees_their_ids_and_may_query():
    seen = []

    def look(instance, **kwargs):
        seen.append(Job.objects.filter(pk=instance.pk).exists())

    with told_of_instances(look):
        many(long_series())
    assert seen == [True] * 100


@pytest.mark.django_db(transaction=True)
def test_an_error_while_the_instances_are_made_stores_nothing(monkeypatch):
    monkeypatch.setattr(db, "inserted_alike", refuse)
    with pytest.raises(ZeroDivisionError):
        many(long_series())
    assert not Job.objects.exists()


@pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL's sequence")
def test_series_behind_the_sequence_names_the_fix_and_keeps_the_transaction():
    kept = JobFactory()
    with connection.cursor() as cursor:
        sequence = "pg_get_serial_sequence('leasequeue_job', 'id')"
        cursor.execute(f"SELECT setval({sequence}, %s, false)", [kept.pk])
    with pytest.raises(IntegrityError) as caught:
        many(long_series())
    assert "sqlsequencereset" in caught.value.__notes__[0]
    assert set(table()) == {kept.pk}
    assert in_order(many(long_series()))


# --- All or nothing


BAD = [
    (add.spec(1, {2}), TypeError),
    (add.spec(1), TypeError),
    (add.using(dedup="").spec(1, 2), ValueError),
    (add.using(run_at=dt.datetime(2026, 1, 2)).spec(1, 2), ValueError),  # noqa: DTZ001
    (add.using(delay=-1).spec(1, 2), ValueError),
    (JobSpec("tests.tasks.gone"), LookupError),
    (add, TypeError),
]


@pytest.mark.parametrize("spec, kind", BAD)
@pytest.mark.parametrize("inside", [False, True])
def test_110_one_bad_spec(spec, kind, inside):
    """It is told which, before anything is written, in a transaction or not."""
    specs = [add.using(dedup=f"k{number}").spec(number, 0) for number in range(60)]
    specs[57] = spec
    with statements() as seen, pytest.raises(kind) as caught:
        if inside:
            with transaction.atomic():
                many(specs)
        else:
            many(specs)
    assert any("spec 57" in note for note in caught.value.__notes__)
    assert not [sql for sql in seen if "leasequeue_job" in sql]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("keyed", [False, True])
def test_all_or_nothing(keyed, small_chunks):
    """The process may end before any statement; no part of the batch is stored."""
    specs = [
        add.using(dedup=f"k{number}" if keyed else None).spec(number, 0)
        for number in range(35)
    ]
    for passed in range(100):
        try:
            with ending_after(passed):
                answers = many(specs)
            break
        except DatabaseError:
            assert not Job.objects.exists()
    assert passed >= 3
    assert in_order(answers)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("keyed", [False, True])
def test_passing_trouble_is_rerun(keyed, small_chunks):
    """After a deadlock or two the whole batch is run again, and stored once."""
    specs = [
        add.using(dedup=f"k{number}" if keyed else None).spec(number, 0)
        for number in range(15)
    ]
    with failing(deadlock(), times=2, match="INSERT INTO") as refused:
        answers = many(specs)
    assert len(refused) == 2
    assert Job.objects.count() == 15
    assert in_order(answers)


@pytest.mark.django_db(transaction=True)
def test_a_lost_connection_is_never_rerun():
    """The batch may have been stored; a second one would run everything twice."""
    lost = failing(connection_lost(), times=10**6, match="INSERT INTO")
    with lost as refused, pytest.raises(DatabaseError):
        many([add.spec(1, 2)])
    assert len(refused) == 1


@pytest.mark.django_db(transaction=True)
def test_105_in_the_callers_transaction():
    """It commits and rolls back with it."""
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        many([add.spec(1, 2), add.using(dedup="k").spec(1, 2)])
        raise ZeroDivisionError
    assert table() == {}
    with transaction.atomic():
        many([add.spec(1, 2), add.using(dedup="k").spec(1, 2)])
    assert len(table()) == 2


# --- Ids that are held


def outcomes(answers):
    return [answer.outcome.value for answer in answers]


def keyed(*words, **options):
    return [
        add.using(dedup=word, **options).spec(number, 0)
        for number, word in enumerate(words)
    ]


def test_038_held_and_repeated_ids():
    """One row an id: the first of the batch wins, a holder before them all."""
    holder = Job.objects.dispatch(add, [1, 2], dedup="k").job
    answers = many(keyed("k", "k", "j"))
    assert outcomes(answers) == ["skipped", "skipped", "added"]
    assert answers[0].job.id == answers[1].job.id == holder.id
    assert row(holder)["suppressed"] == 2
    answers = many(keyed("m", "m"))
    assert outcomes(answers) == ["added", "skipped"]
    assert answers[0].job.id == answers[1].job.id
    assert row(answers[0].job)["suppressed"] == 1
    assert sorted(Job.objects.values_list("dedup_id", flat=True)) == ["j", "k", "m"]


def test_038_queues_apart():
    """The same id in two queues is two ids."""
    answers = many(
        [*keyed("k", queue="a"), *keyed("k", queue="b"), *keyed("k", queue="a")]
    )
    assert outcomes(answers) == ["added", "added", "skipped"]


def test_ids_out_of_order(small_chunks):
    """Whatever order the ids have, answers and job ids keep that of the specs."""
    words = [f"k{(number * 17) % 61:04}" for number in range(61)]
    answers = many(keyed(*words))
    assert in_order(answers)
    found = ids(answer.job for answer in answers)
    assert found == sorted(found)
    for answer, word in zip(answers, words, strict=True):
        assert row(answer.job)["dedup_id"] == answer.job.dedup_id == word


def test_032_ended_holders():
    """Their ids are taken over, all in the one batch."""
    former = many(keyed("a", "b", "c"))
    held = claim()
    Job.objects.settle([(job, Succeeded()) for job in held[:2]])
    answers = many(keyed("c", "b", "a", "d"))
    assert outcomes(answers) == ["skipped", "added", "added", "added"]
    assert answers[0].job.id == former[2].job.id
    assert row(former[0].job)["released_dedup_id"] == "a"


@pytest.mark.parametrize("state", ["pending", "leased", "succeeded"])
def test_036_another_task_with_the_same_id(state):
    """It is refused before anything is written."""
    traits = {} if state == "pending" else {state: True}
    JobFactory(queue="default", dedup_id="k", dedup_hold="removed", **traits)
    before = table()
    specs = [*keyed("j", "i"), record_effect.using(dedup="k").spec("x")]
    with pytest.raises(DedupConflict) as caught:
        many(specs)
    assert caught.value.owner_task == "tests.tasks.add"
    assert table() == before


def test_036_two_tasks_with_one_id_in_a_batch():
    """Neither is stored: which of them is meant is for the caller to say."""
    with pytest.raises(DedupConflict):
        many([*keyed("k"), record_effect.using(dedup="k").spec("x")])
    assert table() == {}


def test_windows():
    """A batch extends and replaces as single dispatches do."""
    first = Job.objects.dispatch(add, [1, 2], dedup=Dedup("k", ttl=60), delay=60).job
    Job.objects.filter(pk=first.id).update(dedup_until=DatabaseNow(50))
    before = row(first)
    asked = Dedup("k", ttl=60, extend=True)
    swap = Dedup("j", replace=True)
    Job.objects.dispatch(add, [1, 2], dedup="j")
    answers = many(
        [add.using(dedup=asked).spec(8, 9), add.using(dedup=swap).spec(8, 9)]
    )
    assert [answer.outcome for answer in answers] == [
        *(DispatchOutcome.EXTENDED, DispatchOutcome.REPLACED),
    ]
    assert row(first)["dedup_until"] > before["dedup_until"]
    assert row(first)["args"] == [1, 2]
    assert row(answers[1].job)["args"] == [8, 9]


@pytest.mark.django_db(transaction=True)
def test_018_a_batch_of_duplicates_does_not_poison_the_block():
    """The caller's transaction goes on and commits."""
    with transaction.atomic():
        many(keyed("k", "j"))
        answers = many(keyed("j", "k", "k"))
        Effect.objects.create(name="after")
    assert outcomes(answers) == ["skipped"] * 3
    assert len(table()) == 2
    assert Effect.objects.count() == 1


@pytest.mark.django_db(databases=["default", "other"])
def test_other_database():
    """`using(alias)` stores all of it there."""
    many(keyed("k"))
    answers = many(keyed("k", "j"), using="other")
    assert outcomes(answers) == ["added", "added"]
    assert len(table()) == 1
    assert set(table(using="other")) == set(ids(answer.job for answer in answers))


def test_groups_that_wait_for_each_other_by_after_group_alone():
    specs = [add.using(group=a, after_group=b).spec(1, 2) for a, b in ("gh", "hg")]
    with pytest.raises(ValueError, match="would wait for each other"):
        many(specs)
    assert not Job.objects.exists()
