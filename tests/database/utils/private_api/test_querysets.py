"""The internals of querysets, models and migrations mean what the package assumes."""

import re
from unittest import mock

import pytest
from django.apps import apps
from django.db import connection, migrations, models, router
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState
from django.db.models import F, OuterRef, Q, Subquery
from django.db.models.lookups import Exact, IsNull
from django.db.models.signals import pre_delete

from django_leasequeue import db
from django_leasequeue.models import Dependency, Job, Queue, Worker
from django_leasequeue.utils.private_api import querysets
from django_leasequeue.utils.private_api.framework import get_model_indexes_sql
from django_leasequeue.worker.connections.database_outage import (
    get_unapplied_migrations,
)
from tests.tasks import add

pytestmark = [pytest.mark.core, pytest.mark.server]


def test_table_hint_follows_the_table_in_every_select(django_assert_num_queries):
    Queue.objects.create(name="mail")
    plain = Queue.objects.order_by().values_list("name", flat=True)
    hinted = querysets.with_table_hint(plain, "/* hint */")
    inner = hinted.filter(pk=OuterRef("pk"))
    table = connection.ops.quote_name(Queue._meta.db_table)
    for queryset, hints in (
        (plain, 0),
        (hinted.filter(name="mail")[:1], 1),
        (hinted.union(hinted), 2),
        (plain.filter(name=Subquery(inner[:1])), 1),
    ):
        with django_assert_num_queries(1) as queries:
            assert list(queryset.all()) == ["mail"]
        # In a subquery, the alias stands between the table and the hint.
        sql = queries[0]["sql"]
        assert len(re.findall(rf"FROM {table}( \S?U0\S?)? /\* hint \*/", sql)) == hints


def test_queryset_reports_how_it_was_built():
    queues = Queue.objects.all()
    Queue.objects.bulk_create([Queue(name="a"), Queue(name="b")])
    assert not querysets.is_sliced(queues)
    assert querysets.is_sliced(queues[:1]) and querysets.is_sliced(queues[1:])
    assert not querysets.has_filters(queues.model.objects.all())
    assert querysets.has_filters(queues.exclude(pk="a")) and querysets.has_filters(
        queues.none()
    )
    sliced = queues[1:2]
    assert (len(querysets.without_slice(sliced)), len(sliced)) == (2, 1)

    assert not querysets.is_filtered(queues.order_by("name"))
    for filtered in (queues.filter(name="a"), queues.exclude(name="a"), queues.none()):
        assert querysets.is_filtered(filtered)

    assert not querysets.has_distinct_fields(queues.distinct())
    assert querysets.has_distinct_fields(queues.distinct("name"))
    assert querysets.get_set_operation(queues | queues) is None
    assert querysets.get_set_operation(queues.union(queues)) == "union"
    assert querysets.get_ordering(queues.order_by("name").order_by("-pk")) == ("-pk",)
    assert querysets.is_reversed(queues.reverse().order_by("pk"))
    assert not querysets.is_reversed(queues.order_by("-pk"))
    window = models.Window(models.Count("pk"))
    assert querysets.has_window(queues.annotate(n=window))
    assert querysets.has_window(queues.alias(n=window).filter(n=1))
    assert not querysets.has_window(queues.annotate(n=models.Count("pk")).filter(n=1))


def test_queryset_reports_its_alias_and_results():
    queue, queues = Queue.objects.create(name="mail"), Queue.objects.all()
    assert querysets.get_explicit_db_alias(queues) is None
    assert querysets.get_explicit_db_alias(queues.using("other").all()) == "other"
    assert querysets.get_cached_results(queues) is None
    list(queues)
    assert querysets.get_cached_results(queues) == [queue]


def test_raw_delete_sends_one_statement_and_no_signal(django_assert_num_queries):
    Queue.objects.bulk_create([Queue(name=name) for name in "abc"])
    deleted = []

    def receiver(instance, **kwargs):
        deleted.append(instance)

    pre_delete.connect(receiver, Queue)
    try:
        with django_assert_num_queries(1):
            assert querysets.raw_delete(Queue.objects.exclude(name="a")) == 2
    finally:
        pre_delete.disconnect(receiver, Queue)
    assert deleted == [] and Queue.objects.count() == 1


def test_compiled_select_returns_the_rows_of_the_queryset():
    Queue.objects.bulk_create([Queue(name="a"), Queue(name="b")])
    with connection.cursor() as cursor:
        cursor.execute(
            *querysets.compile_select(Queue.objects.filter(name="b").values("name"))
        )
        assert list(cursor.fetchall()) == [("b",)]


def test_instance_built_from_raw_columns_equals_a_loaded_one():
    """It compares all attributes, so it also finds one that a new Django adds."""
    loaded = Job.objects.get(pk=add.dispatch(1, 2).job.pk)
    columns, fields = querysets.get_select_columns(Job, "default")
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {columns} FROM {Job._meta.db_table}")
        row = cursor.fetchone()
    values = {}
    for value, (name, column, converters) in zip(row, fields, strict=True):
        for converter in converters:
            value = converter(value, column, connection)
        values[name] = value
    [built] = querysets.build_instances(Job, "default", [values])

    assert vars(built) | {"_state": None} == vars(loaded) | {"_state": None}
    for name in vars(loaded._state):
        assert getattr(built._state, name) == getattr(loaded._state, name), name


def test_select_format_is_applied_outside_subqueries():
    times = Job.objects.order_by().values("run_at")
    with mock.patch.object(db, "clamp_datetime_sql", return_value=("formatted", [])):
        assert "formatted" in str(times.query)
        assert "formatted" not in str(
            Job.objects.filter(run_at__in=times).values("pk").query
        )


def test_lookups_serve_as_filters():
    Queue.objects.bulk_create([Queue(name="a"), Queue(name="b")])
    assert Queue.objects.get(Exact(F("name"), "b")).name == "b"
    assert Queue.objects.filter(IsNull(F("name"), False)).count() == 2


def test_model_options_describe_fields_and_relations():
    options, job = Dependency._meta, Dependency._meta.get_field("job")
    assert list(options.concrete_fields) == [
        field for field in options.get_fields() if field.concrete
    ]
    assert job in [relation.field for relation in Job._meta.related_objects]
    assert options.apps is apps and options.concrete_model is Dependency
    assert job.column == job.attname == "job_id"
    assert Dependency(job_id=7).serializable_value("job") == 7
    field = models.CharField(max_length=5, default=lambda: "new", db_collation="exact")
    assert (
        field.has_default() and field.get_default() == "new" and not job.has_default()
    )
    assert field.db_parameters(connection)["collation"] == "exact"
    assert Queue().unique_error_message(Queue, ("name",)).code == "unique"
    assert router.allow_migrate_model("default", Job)
    with mock.patch.object(router, "allow_migrate", return_value=False):
        assert not router.allow_migrate_model("default", Job)


def test_indexes_of_fields_and_meta_are_listed():
    editor = connection.schema_editor()
    assert "last_seen_at" in "".join(get_model_indexes_sql(editor, Worker))
    assert "leasequeue_claim" in "".join(get_model_indexes_sql(editor, Job))


def test_schema_editor_drops_indexes_by_its_template():
    editor = connection.schema_editor(collect_sql=True)
    editor.deferred_sql, editor.sql_delete_index = [], "FORGET %(name)s"
    editor.remove_index(Job, Job._meta.indexes[0])
    assert editor.collected_sql == [f"FORGET {editor.quote_name('leasequeue_claim')};"]


def test_schema_editor_asks_indexes_and_constraints_for_their_sql():
    where = {"paused_at__isnull": False}
    index = db.PartialIndex(name="partial", fields=["name"], where=where)
    unique = db.PartialUnique(name="partial", fields=["name"], where=where)
    editor = connection.schema_editor(collect_sql=True)
    editor.deferred_sql = []
    editor.add_index(Queue, index)
    editor.execute(unique.create_sql(Queue, editor))
    is_partial = connection.vendor != "mysql"
    assert ["WHERE" in sql for sql in editor.collected_sql] == [is_partial] * 2
    # SQLite would rebuild the table for these, which it can't do in the test's transaction.
    base = BaseDatabaseSchemaEditor
    for method, call in (
        ("create_sql", lambda: base.add_constraint(editor, Queue, unique)),
        ("remove_sql", lambda: base.remove_constraint(editor, Queue, unique)),
        ("constraint_sql", lambda: editor.table_sql(Queue)),
    ):
        with (
            mock.patch.object(Queue._meta, "constraints", [unique]),
            mock.patch.object(unique, method, wraps=getattr(unique, method)) as spy,
        ):
            call()
        spy.assert_called_once()


def test_unapplied_migrations_are_found():
    applied = MigrationRecorder(connection).migration_qs.filter(app="leasequeue")
    newest = applied.filter(name__startswith="0").latest("name")
    newest.delete()
    assert get_unapplied_migrations("default") == [newest.name]


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        (Q(pk=1), True),
        (Q(id__in=range(2, 4), priority=7), True),
        (Q(pk=1, priority=7) | Q(status="failed"), True),
        (Q(), False),
        (~Q(pk=1), False),
        (Q(pk=1) | Q(priority=7), False),
        (Q(pk__gt=9, meta__id=8), False),
        (Q(pk__in=Job.objects.filter(status="failed")), False),
        (Q(steps__id=1), False),
    ],
)
def test_queryset_reports_whether_it_filters_by_value(condition, expected):
    jobs = Job.objects.filter(condition)
    assert querysets.filters_by_value(jobs, "id", "status") is expected


def test_the_queue_is_migrated_before_other_apps():
    applied = MigrationRecorder(connection).migration_qs.order_by("pk")
    assert applied.first().app == "leasequeue"
    assert applied.filter(app="auth").exists()


@pytest.mark.django_db(transaction=True)
def test_migration_leaves_deferred_sql_to_the_editor():
    migration = migrations.Migration("trial", "leasequeue")
    fields = [("x", models.IntegerField(db_index=True))]
    migration.operations = [migrations.CreateModel("New", fields)]
    with connection.schema_editor(collect_sql=True) as editor:
        migration.apply(ProjectState(), editor, collect_sql=True)
        assert "CREATE INDEX" in str(editor.deferred_sql.pop())
        migration.unapply(ProjectState(), editor, collect_sql=True)
    assert editor.collected_sql[-1].startswith("DROP TABLE")
