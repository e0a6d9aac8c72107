"""Model instances as arguments."""

import copy
import pickle
import weakref
from dataclasses import dataclass
from datetime import date
from itertools import cycle
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import ANY
from uuid import UUID

import pytest
from asgiref.sync import async_to_sync
from django.apps import apps
from django.contrib.auth.base_user import AbstractBaseUser
from django.contrib.auth.models import AnonymousUser, Group, User
from django.db import connection, connections, models
from django.db.models import Model
from django.test.utils import CaptureQueriesContext
from django.utils.functional import SimpleLazyObject

from django_leasequeue import (
    Concurrency,
    Dedup,
    JobSpec,
    Rate,
    RowReference,
    Snooze,
    chain,
    every,
)
from django_leasequeue.checks.other_apps import check_tenant_apps
from django_leasequeue.checks.tables import find_argument_mismatches
from django_leasequeue.jobs.errors.error_filter import ErrorFilter
from django_leasequeue.jobs.search import JobSearch, find_newest_matches
from django_leasequeue.models import Job, Schedule
from django_leasequeue.tasks.values.serialization import load
from django_leasequeue.testing import assert_dispatched, run_jobs
from django_leasequeue.typed_json import dumps
from tests.models import Effect
from tests.support.job_rows import temporary_task
from tests.support.typed_values import ID, Color, run_task

pytestmark = [pytest.mark.server, pytest.mark.django_db(databases="__all__")]


def get_name(effect: Effect | None):
    return effect and effect.name


def get_names(effects: list[Effect]):
    return [effect.name for effect in effects]


def named(function, **options):
    return temporary_task(function, name=f"tests.{function.__name__}", **options)


def count_effect_queries(queries):
    return sum("tests_effect" in query["sql"] for query in queries)


@pytest.fixture
def effect():
    return Effect.objects.create(name="old")


@pytest.fixture
def effects():
    Effect.objects.bulk_create(Effect(name=str(i)) for i in range(1_000))
    return [*Effect.objects.order_by("-pk")]


def test_row_is_fetched_when_the_job_runs(effect):
    effect.name = "unsaved"
    job = run_task(get_name, effect, before=lambda: Effect.objects.update(name="new"))
    assert job.result == "new"
    assert repr(job.args) == f"[tests.Effect({effect.pk})]"


def test_each_run_fetches_the_row_again(effect):
    seen = []

    def function(effect: Effect):
        seen.append(effect.name)
        if Effect.objects.filter(name="old").update(name="new"):
            raise Snooze(0)

    run_task(function, effect)
    assert seen == ["old", "new"]


@pytest.mark.parametrize("value", [None, 7])
def test_plain_value_is_not_converted(value):
    def function(effect: Effect | int | None):
        return [effect]

    assert run_task(function, value).result == [value]


@pytest.mark.parametrize(
    "value, name",
    [
        (7, "int"),
        ({"id": 7}, "dict"),
        (Group(pk=1), "Group"),
        (SimpleLazyObject(AnonymousUser), "AnonymousUser"),
    ],
    ids=["id", "values", "other model", "anonymous"],
)
def test_other_value_in_the_place_of_a_row_is_refused(effect, value, name):
    message = f"has a value of type {name} where its annotation expects a row of Effect"
    with pytest.raises(TypeError, match=f"'effects' {message}"):
        run_task(get_names, [effect, value])
    with named(get_name) as task, pytest.raises(TypeError, match=f"'effect' {message}"):
        Job.objects.dispatch_many([task.spec(None), task.spec(value)])


def test_early_dispatch_does_not_fix_the_annotations(monkeypatch):
    def function(value: "Late | None", other: "itself" = None):  # noqa: F821
        return repr(value)

    with named(function) as task:
        monkeypatch.setitem(globals(), "itself", "itself")
        task.dispatch(None, "(")
        run_jobs()
        monkeypatch.setitem(globals(), "itself", int)
        monkeypatch.setitem(globals(), "Late", Color)
        job = task.dispatch(Color.RED).job
        run_jobs()
    assert job.wait(0) == repr(Color.RED)


def test_pending_id_for_a_row_is_reported():
    with temporary_task(lambda effect: None, name="tests.get_name") as task:
        task.dispatch(7)
    with named(get_name):
        [mismatch] = find_argument_mismatches("default")
    assert "expects a row of Effect" in mismatch.reason


def test_deleted_row_fails_even_if_none_is_allowed(effect):
    job = run_task(get_name, effect, before=Effect.objects.all().delete, max_attempts=2)
    assert (job.status, job.attempts) == ("pending", 1)
    assert job.errors[-1]["exception_class"].endswith("Effect.DoesNotExist")
    assert f"tests.Effect({effect.pk})" in job.errors[-1]["traceback"]


def test_deleted_row_does_not_leave_a_list(effect):
    other = Effect.objects.create(name="other")
    job = run_task(
        get_names,
        [effect, other],
        before=other.delete,
        max_attempts=2,
        discard_on=Effect.DoesNotExist,
    )
    assert (job.status, job.attempts) == ("failed", 1)


def test_unsaved_and_deleted_rows_are_refused(effect):
    effect.delete()
    for row in (Effect(), Effect(pk=1), effect):
        with pytest.raises(ValueError, match="unsaved or deleted"):
            run_task(get_name, row)
    assert not Job.objects.exists()


@pytest.mark.parametrize(
    "value, message",
    [
        (Group(pk=1), "name Group at that place in the parameter's annotation"),
        (Effect.objects.all(), "use list"),
        (Effect.objects, "use list"),
        (Effect, "apps.get_model"),
        (SimpleLazyObject(AnonymousUser), "annotate the parameter with the user model"),
    ],
    ids=["row", "queryset", "manager", "class", "lazy"],
)
def test_other_values_are_refused_with_advice(value, message):
    with pytest.raises(TypeError, match=message):
        run_task(get_names, value)


def test_model_that_is_not_imported_at_run_time_is_refused(effect):
    def function(effect: "Missing"): ...  # noqa: F821

    with pytest.raises(TypeError, match="outside of `if TYPE_CHECKING:`"):
        run_task(function, effect)


def test_dataclass_cannot_hold_a_row(effect):
    @dataclass
    class Basket:
        effects: list[Effect]

    def function(basket: Basket): ...

    stored = load(f'Basket({{"effects": [tests.Effect({effect.pk})]}})')
    with pytest.raises(TypeError, match="A dataclass can't hold a row"):
        run_task(function, Basket([effect]))
    with pytest.raises(TypeError, match=r"holds tests\.Effect"):
        run_task(function, stored)


@pytest.mark.parametrize("name", ["tests", "tests.apps.TestsConfig"])
def test_row_of_a_tenant_is_refused(effect, settings, name):
    settings.TENANT_APPS = [name]
    with pytest.raises(TypeError, match="Pass the schema's name"):
        run_task(get_name, effect)


@pytest.mark.parametrize("public", ["public", "shared"])
def test_row_of_a_type_of_tenant_is_refused(effect, settings, public):
    settings.HAS_MULTI_TYPE_TENANTS, settings.PUBLIC_SCHEMA_NAME = True, public
    both = ["tests", "django_leasequeue"]
    settings.TENANT_TYPES = {public: {"APPS": both}, "store": {"APPS": []}}
    assert run_task(get_name, effect).result == "old"
    assert check_tenant_apps() == []
    settings.TENANT_TYPES["depot"] = {"APPS": both}
    with pytest.raises(TypeError, match="Pass the schema's name"):
        run_task(get_name, effect)
    assert [error.id for error in check_tenant_apps()] == ["leasequeue.E306"]


def test_row_of_another_database(effect):
    other = Effect.objects.using("other").create(pk=effect.pk, name="other")
    job = run_task(get_names, [other, effect])
    assert job.result == ["other", "old"]
    assert job.args[0][0].value == {"pk": effect.pk, "database": "other"}


def write_to_default(settings, **methods):
    router = SimpleNamespace(db_for_write=lambda *_, **__: "default", **methods)
    settings.DATABASE_ROUTERS = [router]


@pytest.mark.parametrize("sign", ["db_for_read", "allow_relation", "MIRROR"])
def test_row_of_a_replica_is_fetched_from_the_primary(
    effect, settings, monkeypatch, sign
):
    replicas = cycle(["default", "default", "other"])

    def db_for_read(model, **hints):
        return next(replicas) if model is Effect else None

    def allow_relation(*rows):
        return {row._state.db for row in rows} == {"default", "other"}

    stale = Effect.objects.using("other").create(pk=effect.pk, name="stale")
    methods = {"db_for_read": db_for_read, "allow_relation": allow_relation}
    with monkeypatch.context() as patch:
        if sign == "MIRROR":
            patch.setitem(connections.settings["other"]["TEST"], sign, "default")
        write_to_default(settings, **{sign: methods.get(sign)})
        assert run_task(get_name, SimpleLazyObject(lambda: stale)).result == "old"
        assert RowReference(Effect, effect.pk, "default") == stale
    assert stale._state.db == "other"


@pytest.mark.parametrize("allows", [None, True])
def test_row_that_the_routers_would_exchange_for_another_is_refused(
    effect, settings, allows
):
    archived = Effect.objects.using("other").create(pk=effect.pk, name="archived")
    write_to_default(settings, allow_relation=lambda *_: allows)
    assert RowReference(Effect, effect.pk, "default") != archived
    with named(get_name) as task:
        job = task.dispatch(effect).job
        for store in (
            lambda: task.dispatch(archived),
            lambda: Job.objects.dispatch_many([task.spec(archived)]),
            lambda: Job.objects.all().change(args=[archived]),
            lambda: Schedule.objects.put("s", task, every(days=1), args=[archived]),
        ):
            with pytest.raises(ValueError, match="is from the database 'other'"):
                store()
    assert Job.objects.get() == job


def test_rows_in_containers_and_variable_arguments(effect):
    class Pair(NamedTuple):
        effect: Effect
        color: Color

    def function(pair: Pair, *rest: Effect, **named: dict[str, tuple[Effect, ...]]):
        return [row.name for row in (pair.effect, *rest, *named["key"]["all"])]

    job = run_task(
        function, Pair(effect, Color.RED), effect, kwargs={"key": {"all": (effect,)}}
    )
    assert job.result == ["old"] * 3


def test_lazy_row_and_base_classes(effect):
    def function(user: AbstractBaseUser, anything: list[Model]):
        return [type(row).__name__ for row in (user, *anything)]

    user = User.objects.create(username="user")
    job = run_task(function, SimpleLazyObject(lambda: user), [effect, user])
    assert job.result == ["User", "Effect", "User"]


def test_async_task_with_a_context(effect):
    async def function(context, effect: Effect):
        return [context.attempt, effect.name]

    with named(function, takes_context=True) as task:
        job = async_to_sync(task.adispatch)(effect).job
        run_jobs()
    assert job.wait(0) == [1, "old"]


def test_atomic_task_fetches_inside_its_transaction(effect):
    depths = []

    def record_depth(sender, **kwargs):
        depths.append(len(connection.savepoint_ids))

    def function(effect: Effect):
        record_depth(None)

    models.signals.post_init.connect(record_depth, sender=Effect)
    try:
        run_task(function, effect, atomic=True)
    finally:
        models.signals.post_init.disconnect(record_depth, sender=Effect)
    assert depths == [len(connection.savepoint_ids) + 1] * 2


def test_list_of_rows_costs_one_query(effects):
    with CaptureQueriesContext(connection) as queries:
        job = run_task(get_names, effects + effects[:1])
    assert job.result == [effect.name for effect in effects + effects[:1]]
    assert count_effect_queries(queries) == 1


def test_dispatch_many_reads_no_row(effects):
    options = {"dedup": "effect:{effect}", "concurrency": "effect:{effect}"}
    with named(get_name, **options) as task:
        with CaptureQueriesContext(connection) as queries:
            added = Job.objects.dispatch_many(map(task.spec, effects[:200]))
        run_jobs()
    assert count_effect_queries(queries) == 0
    assert [job.wait(0) for job, _ in added] == [row.name for row in effects[:200]]


def test_spec_keeps_the_row_that_was_passed(effect):
    with named(get_name) as task:
        specs = [task.spec(effect), task.spec(later := Effect(name="later"))]
        effect.pk, effect.name = None, "clone"
        effect.save()
        later.save()
        added = Job.objects.dispatch_many(specs)
        run_jobs()
    assert [job.wait(0) for job, _ in added] == ["old", "later"]


def test_spec_keeps_only_a_reference(effect):
    row = Effect.objects.get()
    with named(get_names) as task:
        specs = [
            task.spec([row]),
            task.using(priority=1).spec(effects=[row]),
            JobSpec(task, [[row]]),
        ]
        row = weakref.ref(row)
        assert row() is None
        kept = [specs[0].args[0], specs[1].kwargs["effects"], specs[2].args[0]]
        assert [type(each) for [each] in kept] == [RowReference] * 3
        added = Job.objects.dispatch_many(specs)
        run_jobs()
    assert [job.wait(0) for job, _ in added] == [["old"]] * 3


def test_refusal_of_a_spec_names_the_model(effect):
    @dataclass
    class Basket:
        effect: Effect

    def function(plain=None, group: Group | None = None, basket: Basket | None = None):
        pass

    with named(function) as task:
        for spec, message in [
            (task.spec(effect), "name Effect at that place"),
            (task.spec(group=effect), "a value of type Effect where"),
            (task.spec(basket=Basket(effect)), "a row, such as this Effect"),
            (task.using(meta={"row": effect}).spec(), "use its primary key"),
        ]:
            with pytest.raises(TypeError, match=message):
                Job.objects.dispatch_many([spec])


def test_workflow(effect):
    def rename(effect: Effect):
        effect.name = "renamed"
        effect.save()

    with named(rename) as first, named(get_name) as second:
        specs = chain(first.spec(effect), second.spec(effect))
        last = Job.objects.dispatch_many(specs)[-1].job
        run_jobs()
    assert last.wait(0) == "renamed"


@pytest.mark.parametrize("in_rule", [False, True])
def test_schedule(effect, in_rule):
    with named(get_name) as task:
        if in_rule:
            Schedule.objects.put("daily", task, every(days=1, args=[effect]))
        else:
            Schedule.objects.put("daily", task, every(days=1), args=[effect])
        Effect.objects.update(name="new")
        Schedule.objects.all().run_now()
        run_jobs()
    assert Job.objects.get().result == "new"


def test_change_and_second_dispatch(effect):
    other = Effect.objects.create(name="other")
    with named(get_name, concurrency="effect:{effect}") as task:
        job = task.dispatch(effect).job
        copied = task.dispatch(*job.args).job
        Job.objects.filter(pk=job.pk).change(args=[other])
        assert Job.objects.get(pk=job.pk).concurrency_key == f"effect:{other.pk}"
        run_jobs()
    assert [job.wait(0), copied.wait(0)] == ["other", "old"]


@pytest.mark.parametrize(
    "text",
    [
        "tests.Missing(1)",
        "auth.Group(1)",
        'tests.Effect("one")',
        "tests.Effect(1.5)",
        "tests.Effect(true)",
        "tests.Effect(null)",
        "tests.Effect([1, 2])",
        'tests.Effect({"pk": 1})',
        'tests.Effect({"pk": 1, "database": "missing"})',
        'tests.Effect({"pk": 1, "database": []})',
    ],
)
def test_invalid_notation_is_refused(text):
    with pytest.raises(TypeError, match="is written as"):
        run_task(get_name, load(text))


def test_placeholder_is_the_primary_key(effect):
    template = "effect:{effect}"
    options = {"dedup": template, "concurrency": Concurrency(template)}
    with named(get_name, rate=Rate(template, 1, 60), share=template, **options) as task:
        job = task.dispatch(effect).job
        assert task.dispatch(Effect.objects.get()).outcome == "skipped"
    keys = {job.dedup_id, job.share, *(limit["key"] for limit in job.limits)}
    assert keys == {f"effect:{effect.pk}"}


def test_placeholder_is_refused_if_several_models_fit(effect):
    def function(row: Effect | Group): ...

    with pytest.raises(TypeError, match="same for rows of different models"):
        run_task(function, effect, dedup="row:{row}")


def test_key_function_gets_a_reference(effect):
    def get_id(effect):
        return f"{effect}:{effect.pk}:{effect.id}:{effect.model.__name__}"

    job = run_task(get_name, effect, dedup=get_id, concurrency=get_id)
    assert job.concurrency_key == f"{effect.pk}:{effect.pk}:{effect.pk}:Effect"
    with pytest.raises(AttributeError, match="pass the value to the task"):
        run_task(get_name, effect, dedup=lambda effect: effect.name)


@pytest.mark.parametrize("debounce", [False, True])
def test_duplicate_replaces_the_row(effect, debounce):
    other = Effect.objects.create(name="other")
    dedup = Dedup("one", replace=True, debounce=debounce)
    with named(get_name, dedup=dedup, delay=5) as task:
        job = task.dispatch(effect).job
        task.dispatch(other)
        run_jobs(through=60)
    assert job.wait(0) == "other"


def test_callback_gets_a_reference_to_a_deleted_row(effect):
    ended = []
    run_task(
        get_name, effect, before=Effect.objects.all().delete, on_failure=ended.append
    )
    [reference] = ended[0].args
    assert (reference.model, reference.pk) == (Effect, effect.pk)
    with pytest.raises(Effect.DoesNotExist):
        reference.fetch()


def test_reference(effect):
    reference = RowReference(Effect, effect.pk, "default")
    assert reference == effect == pickle.loads(pickle.dumps(copy.deepcopy(reference)))
    assert effect in {reference}
    assert reference != RowReference(Effect, effect.pk, "other")
    assert reference != RowReference(Group, effect.pk, "default")
    assert reference.fetch().name == async_to_sync(reference.afetch)().name == "old"
    assert run_task(get_name, reference).result == "old"


def test_assert_dispatched(effect):
    other = Effect.objects.create(name="other")
    with named(get_names) as task:
        task.dispatch([effect])
        assert_dispatched(task, kwargs={"effects": [effect]}, times=1)
        assert_dispatched(task, [[other]], times=0)
        assert_dispatched(task, [[ANY]], times=1)
        effect.delete()
        with pytest.raises(ValueError, match="unsaved or deleted"):
            assert_dispatched(task, [[effect]], times=0)


@pytest.mark.parametrize("database", ["default", "other"])
def test_search(database):
    effect = Effect.objects.using(database).create()
    job = run_task(get_name, effect)
    with temporary_task(get_name, name=job.task):
        for text, ids in [
            (f"effect={effect.pk}", [job.pk]),
            (f"effect={dumps(job.args[0])}", [job.pk]),
            (dumps(job.args[0]), [job.pk]),
            (f"effect=auth.Group({effect.pk})", []),
            (f"effect={effect.pk}0", []),
        ]:
            search = JobSearch(text, in_arguments=True)
            found = find_newest_matches(Job.objects.all(), 5, ErrorFilter(), search)
            assert found == ids, text


def test_hidden_row_is_left_out_of_the_error():
    effect = Effect.objects.create(pk=987_654)
    job = run_task(get_name, effect, before=effect.delete, redact="effect")
    assert "tests.Effect([hidden])" in job.errors[-1]["traceback"]


def test_other_model_in_the_annotation_fails_and_is_reported(effect):
    def changed(effect: Group): ...

    with temporary_task(get_name, name="tests.own") as task:
        job = task.dispatch(effect).job
    with temporary_task(changed, name="tests.own"):
        [mismatch] = find_argument_mismatches("default")
        run_jobs(raises=False)
    assert "tests.Effect(...)" in mismatch.reason
    assert Job.objects.get(pk=job.pk).status == "failed"


@pytest.fixture
def create_model():
    """Return a function that installs a model of the `tests` app, with its table."""
    created = []

    def create(name, base=Model, **fields):
        model = type(name, (base,), {"__module__": "tests.models", **fields})
        created.append(model)
        with connection.schema_editor() as editor:
            editor.create_model(model)
        return model

    yield create
    for model in reversed(created):
        with connection.schema_editor() as editor:
            editor.delete_model(model)
        del apps.all_models["tests"][model._meta.model_name]
    apps.clear_cache()


@pytest.mark.django_db(transaction=True)
def test_kinds_of_primary_key(create_model):
    class Nothing(models.Manager):
        def get_queryset(self):
            return super().get_queryset().none()

    def with_key(name, field):
        return create_model(name, key=field, objects=Nothing())

    ticket = with_key("Ticket", models.UUIDField(primary_key=True))
    tag = with_key("Tag", models.CharField(primary_key=True, max_length=20))
    day = with_key("Day", models.DateField(primary_key=True))
    seat = create_model(
        "Seat",
        pk=models.CompositePrimaryKey("row", "ticket"),
        row=models.IntegerField(),
        ticket=models.UUIDField(),
    )
    rows = [
        ticket.objects.create(pk=str(ID)),
        tag.objects.create(pk='ä(")'),
        tag.objects.create(pk=Color.RED),
        day.objects.create(pk="2049-01-31"),
        seat.objects.create(row=1, ticket=ID),
        create_model("FirstClassTicket", ticket).objects.create(key=UUID(int=1)),
    ]
    seen = []

    def function(rows: list[Model]):
        seen.extend((type(row), row.pk) for row in rows)

    run_task(function, rows)
    keys = [ID, 'ä(")', "red", date(2049, 1, 31), (1, ID), UUID(int=1)]
    assert seen == [*zip(map(type, rows), keys, strict=True)]


@pytest.mark.django_db(transaction=True)
def test_key_of_a_child_model(create_model):
    place = create_model("Place")
    row = create_model("Shop", place).objects.create()

    def function(row: place): ...

    job = run_task(
        function, row, dedup="place:{row}", concurrency=lambda row: f"{row.id}"
    )
    assert job.concurrency_key == str(row.pk)
    create_model("Depot", place, code=models.IntegerField(primary_key=True))
    with pytest.raises(TypeError, match="same for rows of different models"):
        run_task(function, row, dedup="place:{row}")
