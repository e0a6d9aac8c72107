"""Tests for change(limits=...)."""

import pytest
from django.core.management import call_command
from django.db import transaction

from django_leasequeue import Concurrency, Rate
from django_leasequeue.concurrency import Limit, get_job_limits
from django_leasequeue.models import Job
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, temporary_task

pytestmark = pytest.mark.server

HOUR = 3600


def mail(host):
    pass


def rate(limit):
    return {"rate": Rate("smtp:{host}", limit, per=HOUR)}


def slots(limit):
    return {"concurrency": Concurrency("smtp:{host}", limit)}


def dispatch_backlog(**options):
    with temporary_task(mail, **options) as task:
        Job.objects.dispatch_many([task.spec("a") for _ in range(6)])


@pytest.mark.parametrize("limit", [rate, slots])
def test_command_updates_the_whole_backlog(limit):
    dispatch_backlog()
    with temporary_task(mail, **limit(2)):
        call_command("jobs", "change", "--queue=default", "--limits=update", "--yes")
    assert len(claim()) == 2


@pytest.mark.parametrize(
    "options",
    [
        {"rate": Rate("smtp:a", 9, per=HOUR)},
        {"concurrency": Concurrency("smtp:a", 9)},
    ],
)
def test_update_overwrites_limits_from_using(options):
    with temporary_task(mail, **(rate if "rate" in options else slots)(2)) as task:
        overridden = task.using(**options).dispatch("a").job
        usual = task.dispatch("a").job
        Job.objects.all().change(limits="update")
    assert get_job_limits(overridden) != get_job_limits(usual)
    overridden.refresh_from_db()
    assert get_job_limits(overridden) == get_job_limits(usual)


@pytest.mark.parametrize("limit", [rate, slots])
def test_raised_or_removed_limit_frees_blocked_jobs(limit):
    dispatch_backlog(**limit(1))
    assert len(claim()) == 1
    with temporary_task(mail, **limit(3)), transaction.atomic():
        assert len(Job.objects.all().change(limits="update").changed) == 5
    assert len(claim()) == 2
    with temporary_task(mail):
        assert not Job.objects.all().change(limits="update").changed
        Job.objects.all().change(limits="reset")
    assert len(claim()) == 3


def test_key_from_using_stays_first():
    with temporary_task(mail, **slots(2)) as task:
        task.using(concurrency="own").dispatch("a")
        Job.objects.all().change(limits="update", args=["b"])
    assert get_job_limits(Job.objects.get()) == [Limit("own", 1), Limit("smtp:b", 2)]


@pytest.mark.parametrize(
    "keys", [None, "own", [Concurrency("queue:default", 1), "own"], ["own", "other"]]
)
def test_new_job_is_up_to_date(settings, keys):
    limits = {"CONCURRENCY": 2, "RATE": {"limit": 5, "per": 1}}
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "QUEUES": {"default": limits}}
    with temporary_task(mail, concurrency=keys, **rate(2)) as task:
        task.dispatch("a")
        for mode in ("update", "reset"):
            assert not Job.objects.all().change(limits=mode).changed


@pytest.mark.parametrize("change", [{"limits": "update"}, {"queue": "default"}])
def test_new_rate_of_a_queue_is_applied(settings, change):
    dispatch_backlog()
    queues = {"default": {"RATE": {"limit": 2, "per": HOUR}}}
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "QUEUES": queues}
    Job.objects.all().change(**change)
    assert len(claim()) == 2


def test_job_that_the_code_cannot_run_keeps_its_limits():
    with temporary_task(mail, **rate(2)) as task:
        for name in (task.name, "gone"):
            JobFactory(task=name, args=[1, 2], concurrency_key="k", concurrency_limit=1)
        assert len(Job.objects.all().change(limits="reset").unchanged) == 2


def test_invalid_mode_is_rejected():
    with pytest.raises(ValueError, match="'update' or 'reset'"):
        Job.objects.all().change(limits=True)
