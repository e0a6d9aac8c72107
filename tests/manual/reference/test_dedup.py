"""Tests that the examples in docs/reference/dedup.md behave as documented."""

import re

import pytest
from django.db import connections, migrations
from django.db.migrations.executor import MigrationExecutor

from django_leasequeue import Dedup
from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support import documents
from tests.support.databases.scratch_database import scratch_database
from tests.support.factories import JobFactory
from tests.tasks import add


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("label, extend", [("ttl=60", False), ("with extend", True)])
def test_window_timeline(label, extend):
    task = add.using(dedup=Dedup("k", ttl=60, extend=extend))
    [timeline] = documents.blocks("text", documents.DEDUP_PAGE)
    seconds, shown = (
        re.search(f"{row}(.*)", timeline)[1].split() for row in ("second", label)
    )
    outcomes, runs, previous = [], [], 0
    with moving_clock() as clock:
        for second in map(int, seconds):
            clock.move(second - previous)
            previous = second
            outcomes.append(task.dispatch(1, 2).outcome)
            runs += run_jobs()
    assert outcomes == shown
    assert len(runs) == shown.count("added")


@pytest.mark.django_db(databases=["default", "other"], transaction=True)
def test_migration_example():
    """The example migration removes duplicate ids, so the constraint can be restored."""
    exec(documents.blocks("python", documents.DEDUP_PAGE)[-1], names := {})
    migration = names["Migration"]("0002_dedup", "shop")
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
