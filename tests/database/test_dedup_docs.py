"""Tests that the Python examples in docs/dedup.md behave as documented."""

import sys
from types import ModuleType

import pytest
from django.db import connections, migrations
from django.db.migrations.executor import MigrationExecutor

from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from tests.support import documents
from tests.support.databases.scratch_database import scratch_database
from tests.support.factories import JobFactory

pytestmark = pytest.mark.django_db(databases=["default", "other"], transaction=True)

BLOCKS = documents.blocks("python", documents.DEDUP_PAGE)


@pytest.fixture
def module(monkeypatch):
    """Return a module for the examples to run in, which workers can discover."""
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))
    module = ModuleType("tests.tasks.dedup")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return module


def test_examples_run(module):
    assert len(BLOCKS) == 5
    for code in BLOCKS[:-1]:
        exec(code, vars(module))
    jobs = Job.objects.order_by("pk").values_list("dedup_id", "queue", "suppressed")
    indexed = [(f"index:{n}", "search", n == 7) for n in (7, 9)]
    assert list(jobs) == [("receipt:7", "default", 1), *indexed]
    assert module.attempt == 1


def test_migration_example(module):
    """The example migration removes duplicate ids, so the constraint can be restored."""
    exec(BLOCKS[-1], vars(module))
    migration = module.Migration("0002_dedup", "shop")
    constraint = Job._meta.constraints[0]
    assert f"`{constraint.name}`" in documents.DEDUP_PAGE
    with scratch_database("other"):
        before = migrations.Migration("0001_before", "leasequeue")
        before.operations = [migrations.RemoveConstraint("job", constraint.name)]
        loader = MigrationExecutor(connections["other"]).loader
        with connections["other"].schema_editor() as editor:
            before.apply(loader.project_state(), editor)
        jobs = [JobFactory(using="other", dedup_id="k") for _ in range(3)]
        with connections["other"].schema_editor(atomic=migration.atomic) as editor:
            migration.apply(loader.project_state(migration.dependencies[-1]), editor)
        with connections["other"].schema_editor() as editor:
            before.unapply(loader.project_state(), editor)
        ids = dict(Job.objects.using("other").values_list("pk", "dedup_id"))
        assert ids == {jobs[0].pk: None, jobs[1].pk: None, jobs[2].pk: "k"}
        with connections["other"].cursor() as cursor:
            assert constraint.name in connections[
                "other"
            ].introspection.get_constraints(cursor, Job._meta.db_table)
