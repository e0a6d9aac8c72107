"""Tests that the examples in docs/reference/dedup.md behave as documented."""

import re

import pytest
from django.db import connections, migrations
from django.db.migrations.executor import MigrationExecutor

from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support import documents
from tests.support.databases.scratch_database import scratch_database
from tests.support.factories import JobFactory

DEBOUNCE = "Debounce a search index"


def indexed_prices(page):
    return [str(call.kwargs["price"]) for call in page.shop.search.update.mock_calls]


def test_examples_in_order(manual, mailoutbox):
    page = manual("reference/dedup.md")
    for block in page.blocks()[:-1]:
        block.run()
    assert page.shell["attempt"] == 1
    run_jobs(through=10)
    assert [mail.body for mail in mailoutbox] == ["You paid 9.60."]
    assert indexed_prices(page) == ["4.80"]


def test_deleted_product_leaves_the_index(manual):
    page = manual("reference/dedup.md")
    page.run(DEBOUNCE)
    page.shop.models.Product.objects.get(pk=8).delete()
    run_jobs(through=10)
    page.shop.search.remove.assert_called_once_with("TEA-8")


def test_each_save_postpones_the_job(manual):
    page = manual("reference/dedup.md")
    page.run(DEBOUNCE)
    with moving_clock() as clock:
        clock.move(4)
        before = Job.objects.get().run_at
        page.shell["product"].save()
        assert (Job.objects.get().run_at - before).total_seconds() >= 4


@pytest.mark.parametrize(
    "option, at_once, later",
    [
        ("debounce=True", ["4.80"], ["4.80", "4.90"]),
        ("rerun=True", ["4.80", "4.90"], ["4.80", "4.90"]),
        ("debounce=False", ["4.80"], ["4.80"]),
    ],
)
def test_save_during_the_run(manual, option, at_once, later):
    page = manual("reference/dedup.md")
    page.text = page.text.replace("debounce=True", option)
    page.run(DEBOUNCE)

    def save_once(*args, **kwargs):
        page.shop.search.update.side_effect = None
        page.shell["product"].price = "4.90"
        page.shell["product"].save()

    page.shop.search.update.side_effect = save_once
    Job.objects.all().run_now()
    run_jobs()
    assert indexed_prices(page) == at_once
    run_jobs(through=10)
    assert indexed_prices(page) == later
    assert Job.objects.get().status == "succeeded"


@pytest.mark.parametrize("label", ["ttl=60", "with extend"])
def test_window_timeline(manual, mailoutbox, label):
    page = manual("reference/dedup.md")
    if label == "with extend":
        page.text = page.text.replace("ttl=60))", "ttl=60, extend=True))")
    page.run("", DEBOUNCE, "Windows")
    Job.objects.all().remove()
    timeline = documents.blocks("text", page.text)[1]
    seconds, shown = (
        re.search(f"{row}(.*)", timeline)[1].split() for row in ("second", label)
    )
    outcomes, previous = [], 0
    with moving_clock() as clock:
        for second in map(int, seconds):
            clock.move(second - previous)
            previous = second
            outcomes.append(page.shop.tasks.warn_of_low_stock.dispatch(7).outcome)
            run_jobs()
    assert outcomes == shown
    assert len(mailoutbox) == shown.count("added")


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
