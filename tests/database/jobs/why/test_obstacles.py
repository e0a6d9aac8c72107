"""why(), run_job(), the admin, `jobs list` and a drain agree on what holds a job back."""

import io
import json
from datetime import timedelta
from typing import NamedTuple

import pytest
from django.core.management import call_command
from django.utils import translation

from django_leasequeue import Concurrency, Rate, run_job
from django_leasequeue.db import DatabaseNow, database_now
from django_leasequeue.exceptions import JobNotRunnable
from django_leasequeue.jobs.why.obstacles import Obstacle, PendingState, get_obstacles
from django_leasequeue.models import Job, Queue
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.reporting.drain import describe_pending_jobs
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import claim
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)

JOBS = "/admin/leasequeue/job/"
BLOCKED = "1 blocked by a limit or by other jobs"
ONE_AN_HOUR = Rate("api", 1, per=3600)
WORKER_OPTIONS = WorkerOptions(
    queues="*",
    exclude="",
    database="default",
    processes=1,
    threads=1,
    async_tasks=1,
    shutdown_timeout=0,
)


def dispatch(**options):
    return add.using(**options).dispatch(1, 2).job


def behind_running_job(**options):
    """Return a job that a claim has found blocked by a running job with the same limits."""
    dispatch(**options)
    job = dispatch(**options)
    claim()
    claim()
    return job


def in_paused_queue():
    Queue.objects.pause("default")
    return dispatch()


def after_group(**options):
    JobFactory(leased=True, group="import")
    return dispatch(after_group="import", **options)


class Case(NamedTuple):
    create_job: object
    obstacle: Obstacle | None
    cause: str
    state: str
    in_admin: str
    in_drain: str
    is_runnable: bool = False


CASES = {
    "ready": Case(dispatch, None, "next", "ready", '">waiting for', "1 due", True),
    "expired": Case(
        lambda: JobFactory(expires_at=DatabaseNow(-timedelta(seconds=1))),
        *(Obstacle.EXPIRED, "expired", "ready", ">expired<", "1 due"),
    ),
    "not due": Case(
        lambda: dispatch(delay=3600),
        *(Obstacle.NOT_DUE, "due_later", "scheduled", "due in", "1 not due yet", True),
    ),
    "paused": Case(
        in_paused_queue,
        *(Obstacle.QUEUE_PAUSED, "queue_paused", "paused", "queue is paused"),
        *("1 in paused queues", True),
    ),
    "slot": Case(
        lambda: behind_running_job(concurrency=Concurrency("key")),
        *(Obstacle.NO_FREE_SLOT, "blocked", "blocked", "for a slot", BLOCKED),
    ),
    "rate": Case(
        lambda: behind_running_job(rate=ONE_AN_HOUR),
        *(Obstacle.AWAITS_LIMIT, "rate_limited", "blocked", "for a limit", BLOCKED),
    ),
    "several keys": Case(
        lambda: behind_running_job(concurrency=[Concurrency("a"), Concurrency("b")]),
        *(Obstacle.AWAITS_LIMIT, "blocked", "blocked", "for a limit", BLOCKED),
    ),
    "group": Case(
        after_group,
        *(Obstacle.AWAITS_GROUP, "awaits_group", "blocked", "for a group", BLOCKED),
    ),
    "group and rate": Case(
        lambda: after_group(rate=ONE_AN_HOUR),
        *(Obstacle.AWAITS_GROUP, "awaits_group", "blocked", "for a group", BLOCKED),
    ),
    "predecessor": Case(
        lambda: dispatch(after=JobFactory(leased=True)),
        *(
            Obstacle.AWAITS_PREDECESSORS,
            "awaits_jobs",
            "blocked",
            "for other jobs",
            BLOCKED,
        ),
    ),
    "unknown": Case(
        lambda: JobFactory(blocked=99),
        *(Obstacle.UNKNOWN, "unknown_status", "blocked", "blocked, due for", BLOCKED),
    ),
}


def list_jobs(*arguments):
    stdout = io.StringIO()
    call_command("jobs", "list", "--json", *arguments, stdout=stdout)
    return {job["id"]: job["state"] for job in json.loads(stdout.getvalue())}


def test_every_obstacle_has_a_case():
    assert {case.obstacle for case in CASES.values()} == {None, *Obstacle}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_all_callers_agree(case, admin_client):
    make_worker(queues=["*"], tasks=[add.name])
    job = Job.objects.get(pk=case.create_job().pk)
    paused = {queue.name for queue in Queue.objects.paused()}
    obstacles = get_obstacles(job, database_now("default"), paused)
    assert obstacles == ([case.obstacle] if case.obstacle else [])

    cause = job.why()[0]
    assert cause.kind == case.cause
    assert list_jobs()[job.pk] == case.state
    if case.obstacle is not Obstacle.UNKNOWN:  # The filter lists the known values.
        for state in PendingState.values:
            expected = {job.pk: state} if state == case.state else {}
            assert list_jobs("--state", state) == expected
            changelist = admin_client.get(f"{JOBS}?state={state}").context["cl"]
            assert [row.pk for row in changelist.result_list] == list(expected)
    badge = f'leasequeue-pending">{PendingState(case.state).label}<'
    assert badge in admin_client.get(f"{JOBS}{job.pk}/change/").text
    assert badge in admin_client.get(JOBS).text
    assert case.in_admin in admin_client.get(JOBS).text
    assert f"1 job: {case.in_drain}" in describe_pending_jobs(WORKER_OPTIONS)

    if case.is_runnable:
        assert run_job(job.pk) == "succeeded"
    else:
        with pytest.raises(JobNotRunnable) as caught:
            run_job(job.pk)
        assert f"{caught.value.why}." == cause.sentence


def test_pause_changes_state_of_ready_jobs_only():
    jobs = {
        JobFactory(queue="mail").pk: "ready",
        JobFactory(run_at=DatabaseNow(-9), unblocked_at=DatabaseNow(-3)).pk: "paused",
        JobFactory(scheduled=True).pk: "scheduled",
        JobFactory(scheduled=True, attempts=1).pk: "retrying",
        JobFactory(blocked=1, concurrency_key="key").pk: "blocked",
    }
    Queue.objects.pause("mail")
    Queue.objects.resume("mail")
    Queue.objects.pause("default")
    assert list_jobs() == jobs
    for pk, state in jobs.items():
        assert list_jobs("--state", state) == {pk: state}
    stdout = io.StringIO()
    call_command("jobs", "list", "--queue", "default", stdout=stdout)
    assert "ready" not in stdout.getvalue()


def test_job_not_runnable_is_not_translated(settings):
    settings.LANGUAGE_CODE = "de"
    job = after_group()
    with translation.override("de"), pytest.raises(JobNotRunnable, match="the group"):
        run_job(job.pk)
