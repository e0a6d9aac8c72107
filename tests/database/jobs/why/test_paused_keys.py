"""why(), the lists and a job's page know the pauses and overrides of keys and tasks."""

import json
import shlex
from datetime import timedelta

import pytest
from django.core.management import call_command

from django_leasequeue import Concurrency, Rate
from django_leasequeue.db import database_now
from django_leasequeue.jobs.why.obstacles import (
    PendingState,
    get_filter_for_pending_state,
)
from django_leasequeue.limits.limit_keys import ATTACHED_KEY_LIMIT
from django_leasequeue.models import Job, LimitKey
from django_leasequeue.testing import moving_clock
from django_leasequeue.worker.reporting.drain import describe_pending_jobs
from tests.admin.pages import JOBS, listed_ids, page
from tests.database.jobs.why.test_obstacles import WORKER_OPTIONS
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import claim, temporary_task
from tests.tasks import add, fail

pytestmark = pytest.mark.server

HOUR, TASK_KEY = 3600, "task:tests.tasks.add"
RATE = Rate("k", 1, per=HOUR)
# The paused key, and the options of a job that it holds back.
PAUSES = {
    "key": ("k", {"concurrency": "k"}),
    "second key": ("k", {"concurrency": ["first", "k"]}),
    "rate": ("k", {"rate": RATE}),
    "task": (TASK_KEY, {}),
    "task with a rate": (TASK_KEY, {"rate": RATE}),
}


@pytest.fixture(autouse=True)
def clock():
    with moving_clock() as clock:
        make_worker()
        yield clock


def dispatch(task=add, **options):
    return task.using(**options).dispatch(*((1, 2) if task is add else ())).job


def kinds(job):
    return [cause.kind for cause in job.why()]


def get_states(job):
    jobs = Job.objects.filter(pk=job.pk)
    return [
        state
        for state in PendingState
        if jobs.filter(get_filter_for_pending_state(state, jobs.db))
    ]


@pytest.mark.parametrize("pause", PAUSES)
def test_pause_is_the_only_cause_before_and_after_a_claim(pause):
    key, options = PAUSES[pause]
    job = dispatch(**options)
    LimitKey.objects.pause(key, until=HOUR, by="ann", reason="100% wrong")
    for _ in range(2):
        [cause] = job.why()
        row = LimitKey.objects.get()
        assert (cause.kind, cause.data) == (
            "key_paused",
            {
                "key": key,
                "task": "tests.tasks.add" if key == TASK_KEY else None,
                "at": row.paused_at,
                "until": row.paused_until,
                "by": "ann",
                "reason": "100% wrong",
            },
        )
        assert "by ann. The pause ends at" in str(cause)
        assert str(cause).endswith("Reason: 100% wrong")
        assert not claim()
    LimitKey.objects.resume(key)
    assert "key_paused" not in kinds(job)
    assert str(ATTACHED_KEY_LIMIT) not in str([c.as_dict() for c in job.why()])


@pytest.mark.parametrize("key", ["K", "kk", "_", "limit", "Zoë"])
def test_pause_of_a_rate_matches_only_its_key(key):
    job, other = dispatch(rate=Rate(key, 1, per=HOUR)), dispatch(rate=RATE)
    LimitKey.objects.pause("k")
    assert (get_states(job), get_states(other)) == (["ready"], ["paused"])


@pytest.mark.parametrize("key", ["Zoë", 'the "best"', "a\\b", "東京:🙂"])
def test_pause_of_a_rate_matches_a_key_that_json_escapes(key, admin_client, capsys):
    job, other = (dispatch(rate=Rate(k, 1, per=HOUR)) for k in (key, f"{key}é"))
    LimitKey.objects.pause(key)
    assert (get_states(job), get_states(other)) == (["paused"], ["ready"])
    assert listed_ids(admin_client, "?state=ready") == [other.pk]
    call_command("jobs", "list", "--state=paused", "--json")
    assert [row["id"] for row in json.loads(capsys.readouterr().out)] == [job.pk]


def test_suggested_command_resumes_the_key():
    job = dispatch(concurrency="Ann's key")
    LimitKey.objects.pause("Ann's key")
    command = str(job.why()[0]).partition("“manage.py ")[2].partition("”")[0]
    call_command(*shlex.split(command))
    assert kinds(job) == ["next"]


def test_pause_covers_the_aliases_of_a_task():
    with temporary_task(lambda: None, name="new", aliases=["old"]):
        job = JobFactory(task="old")
        LimitKey.objects.pause("task:new")
        assert str(job.why()[0]).startswith("Its task “new” has been paused")
        assert get_states(job) == ["paused"]


@pytest.mark.parametrize("pause", PAUSES)
def test_state_is_paused(pause, admin_client, capsys):
    key, options = PAUSES[pause]
    job, later = dispatch(**options), dispatch(**options, delay=HOUR)
    follower = dispatch(**options, after=job)
    LimitKey.objects.pause(key)
    assert get_states(job) == ["paused"]
    assert not claim()
    other = dispatch(fail)
    expected = {job: "paused", later: "scheduled", follower: "blocked", other: "ready"}
    call_command("jobs", "list", "--json")
    listed = {row["id"]: row["state"] for row in json.loads(capsys.readouterr().out)}
    for one, state in expected.items():
        assert (get_states(one), listed[one.pk]) == ([state], state)
    html = page(admin_client, f"{JOBS}?state=paused")
    assert [one for one in expected if f"{JOBS}{one.pk}/change/" in html] == [job]
    assert ("task is paused" if key == TASK_KEY else "key k is paused") in html
    assert "listed under “Paused”" in page(admin_client, f"{JOBS}?state=blocked")
    call_command("jobs", "list", "--state", "blocked")
    assert "--state paused" in capsys.readouterr().err
    assert "1 with a paused task or key" in describe_pending_jobs(WORKER_OPTIONS)


@pytest.mark.parametrize("options", [{}, {"concurrency": Concurrency("k", 9)}])
def test_throttled_task_shows_no_attached_limit(options, admin_client, capsys):
    LimitKey.objects.override(add, 1)
    first = dispatch(**options)
    claim()
    job = dispatch(**options)
    for _ in range(2):
        [cause] = job.why()
        assert cause.data == {"key": TASK_KEY, "limit": 1, "jobs": [first.pk]}
        assert "its task is limited to 1 job at a time" in str(cause)
        assert not claim()
    for one in (first, job):
        call_command("jobs", "show", str(one.pk), "--json")
        text = capsys.readouterr().out + page(admin_client, f"{JOBS}{one.pk}/change/")
        assert str(ATTACHED_KEY_LIMIT) not in text.replace(",", "")


@pytest.mark.parametrize(
    "options", [{"concurrency": Concurrency("k", 9)}, {"rate": Rate("k", 9, per=HOUR)}]
)
def test_cause_has_the_limit_in_force(options):
    _, job = dispatch(**options), dispatch(**options)
    LimitKey.objects.override("k", 1)
    claim(), claim()
    [cause] = job.why()
    assert cause.data["limit"] == 1 and "This limit is an override" in str(cause)


def estimate_hours(job):
    for cause in job.why():
        if cause.kind == "rate_backlog":
            return round(
                (cause.data["at"] - database_now("default")) / timedelta(hours=1)
            )
    return None


def test_estimate_follows_overrides_and_pauses():
    for _ in range(6):
        dispatch(fail, rate=Rate("k", 4, per=HOUR, cost=4))
    dispatch(rate=Rate("k", 4, per=HOUR, cost=4))
    job = dispatch(rate=Rate("k", 4, per=HOUR, cost=4))
    assert estimate_hours(job) == 7
    LimitKey.objects.override("k", 8)
    assert estimate_hours(job) == 3
    LimitKey.objects.override("k", 2)
    assert estimate_hours(job) == 7
    LimitKey.objects.pause(fail)
    assert estimate_hours(job) == 1
    LimitKey.objects.resume(fail)
    LimitKey.objects.pause("k", until=10 * HOUR)
    assert estimate_hours(job) == 17
    LimitKey.objects.pause("k")
    assert estimate_hours(job) is None
