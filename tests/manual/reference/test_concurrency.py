"""Tests that the examples in docs/reference/concurrency.md behave as documented."""

import pytest

from django_leasequeue import Rate
from django_leasequeue.conf import conf
from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock, run_jobs
from tests.manual.shop import append_to_module
from tests.support import documents
from tests.support.job_rows import claim, row

TASKS = """
from django_leasequeue import Concurrency, Rate, task

@task(concurrency=Concurrency("payments", limit=3))
def refund_charge(charge_id): ...

@task(rate=Rate("carrier:{seller_id}", limit=90, per=60))
def create_label(seller_id, order_id): ...

@task(concurrency=lambda seller_id: Concurrency(f"import:{seller_id}", limit=seller_id))
def import_catalog(seller_id): ...

@task(concurrency=["seller:{seller_id}", Concurrency("exports", limit=5)])
def export_catalog(seller_id): ...
"""


@pytest.fixture
def page(manual):
    """Return the page, with TASKS defined in its shop."""
    append_to_module("tasks", TASKS)
    return manual("reference/concurrency.md")


def key_and_limit(dispatch):
    values = row(dispatch.job)
    return values["concurrency_key"], values["concurrency_limit"]


def test_using_does_not_fill_in_placeholders(page):
    braces = page.shop.tasks.export_catalog.using(concurrency="{seller_id}")
    with pytest.raises(ValueError, match="not filled in"):
        braces.dispatch(1)


def test_using_replaces_the_rate(page):
    task = page.shop.tasks.create_label
    job = task.dispatch(1, 42).job
    assert job.limits == [{"key": "carrier:1", "limit": 90, "per": 60}]
    job = task.using(rate=Rate("trial", 1, per=10)).dispatch(1, 42).job
    assert job.limits == [{"key": "trial", "limit": 1, "per": 10}]


def test_several_limits(page):
    exports = [page.shop.tasks.export_catalog.dispatch(seller) for seller in (1, 1, 2)]
    assert key_and_limit(exports[0]) == ("seller:1", 1)
    claim()
    assert [row(result.job)["claims"] for result in exports] == [1, 0, 1]


def test_limit_from_a_function(page):
    assert key_and_limit(page.shop.tasks.import_catalog.dispatch(2)) == ("import:2", 2)


def test_table_of_start_times(page):
    for rate, shown in documents.table("rate", page.text):
        limited = page.shop.tasks.create_label.using(
            rate=eval(rate.strip("`"), {"Rate": Rate})
        )
        Job.objects.dispatch_many([limited.spec(1, 42) for _ in range(6)])
        starts = []
        with moving_clock() as clock:
            for second in range(0, 120, 20):
                starts += [str(second)] * len(run_jobs())
                clock.move(20)
        assert ", ".join(starts) == shown


def test_queue_concurrency_also_counts_jobs_with_a_key(page):
    page.run("A whole queue")
    assert conf.get_errors() == []
    tasks = page.shop.tasks
    mail = tasks.create_label.using(queue="mail")
    for _ in range(3):
        assert key_and_limit(mail.dispatch(1, 42)) == ("queue:mail", 2)
    refund = tasks.refund_charge.using(queue="mail").dispatch("ch_1")
    assert key_and_limit(refund) == ("payments", 3)
    assert tasks.create_label.dispatch(1, 42).job.concurrency_key is None
    assert [job.queue for job in claim()].count("mail") == 2


def set_mail_rate(settings, limit):
    rate = limit and {"limit": limit, "per": 3600}
    settings.LEASEQUEUE = {"QUEUES": {"mail": {"RATE": rate}}}


def dispatch_to_mail_queue(page, count):
    mail = page.shop.tasks.create_label.using(queue="mail", rate=[])
    Job.objects.dispatch_many([mail.spec(1, 42) for _ in range(count)])


def test_new_queue_rate_limits_waiting_and_retried_jobs(page, settings):
    dispatch_to_mail_queue(page, 4)
    assert len(run_jobs()) == 4
    dispatch_to_mail_queue(page, 4)
    set_mail_rate(settings, 2)
    Job.objects.finished().retry()
    assert len(run_jobs()) == 2


@pytest.mark.parametrize("old_limit", [None, 1])
def test_update_of_limits_applies_the_new_rate(page, settings, old_limit):
    set_mail_rate(settings, old_limit)
    dispatch_to_mail_queue(page, 4)
    jobs = Job.objects.values_list("pk", "queue", "priority", "run_at")
    before = list(jobs.all())
    set_mail_rate(settings, 2)
    page.blocks("Changing a limit")[0].run()
    assert list(jobs.all()) == before
    assert len(run_jobs()) == 2


def test_rate_passed_to_change_is_applied(page):
    dispatch_to_mail_queue(page, 4)
    Job.objects.pending().change(rate=Rate("smtp", 2, per=60))
    assert len(run_jobs()) == 2


def test_update_of_limits_applies_the_new_concurrency(page):
    dispatch_to_mail_queue(page, 4)
    page.run("A whole queue")
    page.blocks("Changing a limit")[0].run()
    assert len(claim()) == 2
