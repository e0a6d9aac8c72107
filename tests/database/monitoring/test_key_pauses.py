"""The health check knows the pauses and overrides of keys and tasks."""

import sys

import pytest

from django_leasequeue import Concurrency, Rate
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, LimitKey, Worker
from django_leasequeue.monitoring import Limits, current, health
from django_leasequeue.testing import moving_clock
from tests.admin.pages import JOBS, page
from tests.database.jobs.why.test_paused_keys import HOUR, PAUSES, dispatch
from tests.support.factories import make_worker
from tests.support.job_rows import claim
from tests.tasks import add, fail

pytestmark = [pytest.mark.server, pytest.mark.spread]


@pytest.fixture(autouse=True)
def clock(settings, monkeypatch):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LEASE": 1000 * HOUR}
    for name in ("PAUSED_JOBS_THRESHOLD", "BLOCKED_JOBS_THRESHOLD"):
        monkeypatch.setattr(sys.modules[health.__module__], name, 3)
    with moving_clock() as clock:
        yield clock


def problems(**limits):
    return [problem.kind for problem in health("default", Limits(**limits)).problems]


def warnings(**limits):
    found = health("default", Limits(need_workers=False, **limits)).warnings
    return {warning.kind: warning.data for warning in found}


@pytest.mark.parametrize("is_met", [False, True], ids=["unclaimed", "blocked"])
@pytest.mark.parametrize("is_timed", [False, True], ids=["resumed", "timed"])
@pytest.mark.parametrize("pause", PAUSES)
def test_time_spent_paused_is_no_problem(clock, pause, is_timed, is_met):
    key, options = PAUSES[pause]
    dispatch(**options)
    LimitKey.objects.pause(key, until=2 * HOUR if is_timed else None)
    if is_met:
        assert not claim()
    clock.move(HOUR)
    assert problems() == []
    clock.move(HOUR + 1)
    LimitKey.objects.resume(key)
    clock.move(200)
    assert problems(need_workers=False) == []
    clock.move(200)
    assert problems(need_workers=False) == ["stuck" if is_met else "age"]


def test_paused_backlog_hides_no_ready_job(clock, monkeypatch):
    monkeypatch.setattr(current, "_MAX_JOBS_CHECKED_FOR_PAUSES", 2)
    Job.objects.dispatch_many([add.spec(1, 2)] * 5 + [fail.spec()])
    LimitKey.objects.pause(add)
    clock.move(HOUR)
    assert problems() == ["age", "workers"]


def test_override_is_not_taken_for_a_resume(clock):
    dispatch()
    clock.move(HOUR)
    LimitKey.objects.override(add, 5)
    assert "age" in problems()


@pytest.mark.parametrize("pause", PAUSES)
def test_forgotten_pause_gets_a_warning(pause, admin_client):
    key, options = PAUSES[pause]
    LimitKey.objects.pause(key, until=600)
    jobs = [dispatch(**options, queue=queue) for queue in "aaab"]
    assert not claim() + claim()
    assert warnings() == {}
    LimitKey.objects.pause(key)
    assert warnings() == {"key_paused": {"key": key, "count": 4}}
    assert warnings(queues=["b"]) == {}
    assert f"{JOBS}limits/?q=" in page(admin_client, f"{JOBS}dashboard/")
    jobs[0].cancel(), jobs[1].cancel()
    assert warnings() == {}


@pytest.mark.parametrize(
    ("key", "options"),
    [
        ("k", {"concurrency": Concurrency("k", 9)}),
        ("k", {"rate": Rate("k", 9, per=9 * HOUR)}),
        (add, {}),
    ],
)
def test_job_is_stuck_only_by_the_limit_in_force(clock, key, options):
    dispatch(**options), dispatch(**options)
    LimitKey.objects.override(key, 1)
    assert len(claim() + claim()) == 1
    clock.move(HOUR)
    assert problems(need_workers=False) == []
    LimitKey.objects.override(key, 2)
    assert problems(need_workers=False) == []
    clock.move(HOUR)
    assert problems(need_workers=False) == ["stuck"]


def test_long_run_holds_up_no_paused_job(clock):
    dispatch(concurrency="k"), dispatch(concurrency="k")
    claim(), claim()
    clock.move(2 * HOUR)
    make_worker()
    Job.objects.running().update(worker=Worker.objects.get().name)
    assert list(warnings()) == ["long_run"]
    LimitKey.objects.pause("k")
    assert warnings() == {}


@pytest.mark.parametrize("per", [0, 30])
def test_override_that_misses_its_rate_gets_a_warning(per):
    LimitKey.objects.override("k", 5, per=per)
    assert warnings() == {}
    dispatch(rate=Rate("k", 9, per=60))
    claim()
    assert warnings() == {"unused_override": {"key": "k", "per": per, "periods": [60]}}
    LimitKey.objects.reset("k")
    LimitKey.objects.override("k", 5)
    assert warnings() == {}


@pytest.mark.parametrize("key", ["k", "task:tests.tasks.add"])
def test_dashboard_names_a_pause_without_jobs(admin_client, clock, key):
    def is_well():
        return "leasequeue-well" in page(admin_client, f"{JOBS}dashboard/?region")

    make_worker(last_seen_at=DatabaseNow(HOUR))
    LimitKey.objects.override(add, 5)
    assert is_well()
    LimitKey.objects.pause(key, until=60)
    html = page(admin_client, f"{JOBS}dashboard/")
    assert f'1 task or key is paused: {key}. <a href="{JOBS}limits/"' in html
    assert not is_well()
    clock.move(61)
    assert is_well()
    LimitKey.objects.pause(key)
    assert not is_well()
    LimitKey.objects.resume(key)
    assert is_well()


def test_dashboard_names_the_first_paused_keys(admin_client):
    for key in "gfedcba":
        LimitKey.objects.pause(key)
    html = page(admin_client, f"{JOBS}dashboard/")
    assert "7 tasks or keys are paused: a, b, c, d, e, …" in html
