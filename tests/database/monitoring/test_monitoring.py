"""Tests for queue statistics and health checks."""

from datetime import timedelta

import pytest

from django_leasequeue import Rate, db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Queue, Worker
from django_leasequeue.models.job import GroupWait
from django_leasequeue.monitoring import Limits, current, failures, figures, health
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Blocked
from django_leasequeue.worker.chores.dependency_checker import DependencyChecker
from tests.admin.pages import patch_monitoring_limits
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import capture_statements, claim
from tests.support.scheduling import INTERVAL, create_schedule
from tests.tasks import add

pytestmark = pytest.mark.server


def get_queue_stats(name):
    [match] = [queue for queue in figures("default").queues if queue.name == name]
    return match


def problem_kinds(**limits):
    return [problem.kind for problem in health("default", Limits(**limits)).problems]


def test_queue_statistics():
    """Ready, waiting and running jobs are counted. Queues of only finished jobs are omitted."""
    JobFactory.create_batch(2, queue="mail", run_at=DatabaseNow(-90))
    JobFactory(queue="mail", priority=5, suspect=1, recoveries=1)
    JobFactory(queue="mail", scheduled=True)
    JobFactory(queue="mail", blocked=1, concurrency_key="k")
    GroupWait.objects.create(job=JobFactory(queue="mail", blocked=2), group="g")
    JobFactory(queue="mail", leased=True)
    JobFactory(queue="video", scheduled=True)
    JobFactory(queue="busy", expired=True)
    JobFactory(queue="done", succeeded=True)
    JobFactory(queue="held", run_at=DatabaseNow(-90))
    Queue.objects.pause("held", by="ann", reason="The server is down.")
    make_worker(queues=["mail", "busy"])
    make_worker(name="all", queues=["*"], exclude=["busy"])
    make_worker(name="silent", queues=["*"], last_seen_at=DatabaseNow(-100))
    queues = {queue.name: queue for queue in figures("default").queues}
    assert list(queues) == ["busy", "held", "mail", "video"]
    mail, video, held = queues["mail"], queues["video"], queues["held"]
    assert (mail.ready, mail.waiting, mail.running, mail.workers) == (3, 4, 1, 2)
    assert 90 <= mail.oldest_ready < 150
    assert (mail.blocked, video.blocked, mail.paused_at) == (2, 0, None)
    assert (video.ready, video.waiting, video.oldest_ready) == (0, 1, None)
    assert (held.paused, held.ready, held.waiting) == (True, None, 1)
    assert (held.paused_by, held.reason) == ("ann", "The server is down.")
    assert held.as_dict()["paused_at"] == held.paused_at.isoformat()
    assert (queues["busy"].running, queues["busy"].workers) == (1, 1)


def test_counts_are_capped(monkeypatch):
    monkeypatch.setattr(current, "MAX_JOB_COUNT", 2)
    JobFactory.create_batch(5, queue="mail")
    JobFactory.create_batch(5, queue="mail", priority=3, leased=True)
    mail = get_queue_stats("mail")
    assert (mail.ready, mail.waiting, mail.running) == (3, 3, 3)


def test_failures_within_time_window():
    """Failures in the window are grouped by queue and task, with the highest count first."""
    JobFactory.create_batch(2, failed=True, queue="mail")
    JobFactory(failed=True, queue="mail", task="b")
    JobFactory(failed=True, queue="A", task="b")
    JobFactory(failed=True, task="old", finished_at=DatabaseNow(-timedelta(hours=2)))
    JobFactory(succeeded=True, task="fine")
    counts = [
        (failure.queue, failure.task, failure.count)
        for failure in failures("default", 3600)
    ]
    assert counts == [("mail", "tests.tasks.add", 2), ("A", "b", 1), ("mail", "b", 1)]
    assert failures("default", 0) == []


def test_healthy_status():
    assert problem_kinds() == []
    make_worker()
    JobFactory()
    report = health("default", Limits(max_failures=0, max_silent=0, host="host"))
    assert report.is_well
    assert report.as_dict() == {"status": "ok", "problems": [], "warnings": []}


def test_old_ready_job_is_a_problem():
    make_worker()
    JobFactory(queue="mail", run_at=DatabaseNow(-361))
    [problem] = health("default", Limits()).problems
    assert problem.kind == "age" and 361 <= problem.data["age"] < 420
    assert problem.sentence == (
        "Queue 'mail': the oldest ready job has waited for 6 minutes; the limit is 5 minutes."
    )
    assert problem_kinds(max_age=600) == problem_kinds(max_age=None) == []
    assert problem_kinds(queues=("video",)) == []
    Queue.objects.pause("mail")
    assert problem_kinds() == []


@pytest.mark.parametrize(
    "limits", [{}, {"limits": [], "blocked": Blocked.NOT_BLOCKED_WITH_LIMITS}]
)
def test_oldest_ready_excludes_time_spent_blocked(limits):
    JobFactory(run_at=DatabaseNow(-9000), unblocked_at=DatabaseNow(-100), **limits)
    assert 100 <= get_queue_stats("default").oldest_ready < 500
    # The second job has been ready for longer, because it was unblocked before it was due.
    JobFactory(run_at=DatabaseNow(-1000), unblocked_at=DatabaseNow(-5000), **limits)
    queue = get_queue_stats("default")
    assert 1000 <= queue.oldest_ready < 1500
    assert (queue.ready, queue.waiting, queue.blocked) == (2, 2, 0)
    Queue.objects.pause("default")
    assert get_queue_stats("default").waiting == 2
    Queue.objects.resume("default")
    assert get_queue_stats("default").oldest_ready < 500


def test_time_waiting_for_slot_is_not_an_age_problem():
    make_worker()
    keyed = {"concurrency_key": "k", "concurrency_limit": 1}
    JobFactory.create_batch(3, run_at=DatabaseNow(-9000), **keyed)
    [first] = claim(limit=3)
    assert (get_queue_stats("default").blocked, problem_kinds()) == (2, [])
    Job.objects.settle([(first, Succeeded(None))])
    assert (get_queue_stats("default").ready, problem_kinds()) == (1, [])


@pytest.mark.parametrize("option", ["after", "after_group"])
def test_time_waiting_for_predecessor_is_not_an_age_problem(option):
    make_worker()
    first = Job.objects.dispatch(add, args=[1, 2], group="g").job
    follows = {option: first if option == "after" else "g"}
    Job.objects.dispatch(add, args=[1, 2], **follows)
    Job.objects.update(run_at=DatabaseNow(-9000))
    Job.objects.settle([(job, Succeeded(None)) for job in claim()])
    DependencyChecker("default").unblock_ready_jobs()
    assert (get_queue_stats("default").ready, problem_kinds()) == (1, [])


def warnings_by_kind(**limits):
    return {
        warning.kind: warning.data
        for warning in health("default", Limits(**limits)).warnings
    }


def test_warnings_do_not_fail_health_check(monkeypatch):
    patch_monitoring_limits(
        monkeypatch, PAUSED_JOBS_THRESHOLD=2, BLOCKED_JOBS_THRESHOLD=2
    )
    assert warnings_by_kind() == {"no_worker": {}}
    assert warnings_by_kind(need_workers=False) == {}
    make_worker(name="live")
    make_worker(name="killed", last_seen_at=DatabaseNow(-100))
    Queue.objects.pause("held")
    JobFactory(queue="held")
    JobFactory(blocked=1, concurrency_key="k")
    JobFactory(leased=True, worker="live")
    assert warnings_by_kind() == {}
    JobFactory(queue="held")
    JobFactory(blocked=Blocked.AWAITS_TURN_IN_LINE, limits=[])
    JobFactory(leased=True, worker="killed")
    assert warnings_by_kind() == {
        "stranded": {"worker": "killed", "count": 1},
        "paused": {"queue": "held", "count": 2},
        "blocked": {"queue": "default", "count": 2},
    }
    assert list(warnings_by_kind(queues=("held",))) == ["paused"]
    JobFactory(expired=True, worker="unlisted")
    assert figures("default").stranded == {"killed": 1, "unlisted": 1}
    assert problem_kinds() == []


def test_warnings_cover_queues_omitted_from_statistics(monkeypatch):
    patch_monitoring_limits(
        monkeypatch, MAX_QUEUES=1, PAUSED_JOBS_THRESHOLD=2, BLOCKED_JOBS_THRESHOLD=2
    )
    make_worker()
    JobFactory(queue="a")
    JobFactory(queue="b", blocked=1, concurrency_key="k")
    JobFactory.create_batch(2, queue="c", blocked=1, concurrency_key="k")
    JobFactory.create_batch(2, queue="held")
    Queue.objects.pause("held")
    assert warnings_by_kind() == {
        "paused": {"queue": "held", "count": 2},
        "blocked": {"queue": "c", "count": 2},
    }
    found = figures("default")
    assert ([one.name for one in found.queues], found.more_queues) == (["a"], 3)


def test_queue_without_worker_is_a_problem():
    JobFactory(queue="mail")
    JobFactory(queue="later", scheduled=True)
    assert problem_kinds() == ["workers"]
    assert problem_kinds(need_workers=False) == []
    make_worker(queues=["video"])
    assert problem_kinds() == ["workers"]
    make_worker(name="second", queues=["mail"])
    assert problem_kinds() == []
    Worker.objects.update(last_seen_at=DatabaseNow(-61))
    assert problem_kinds() == ["workers"]


def test_max_failures_limit():
    JobFactory.create_batch(3, failed=True, queue="mail")
    assert problem_kinds(max_failures=3) == []
    assert problem_kinds(max_failures=2) == ["failures"]
    assert problem_kinds(max_failures=2, queues=("video",)) == []
    Job.objects.update(finished_at=DatabaseNow(-100))
    assert problem_kinds(max_failures=2, window=60) == []


def test_max_silent_workers_limit():
    make_worker(last_seen_at=DatabaseNow(-61))
    assert problem_kinds() == problem_kinds(max_silent=1) == []
    assert problem_kinds(max_silent=0) == ["silent"]


def test_health_check_sees_past_statistics_caps(monkeypatch):
    """Queues, workers and failures that the capped statistics omit are still checked."""
    patch_monitoring_limits(
        monkeypatch,
        MAX_QUEUES=1,
        MAX_JOB_COUNT=2,
        MAX_FAILURE_COUNT=2,
        MAX_FAILING_TASKS=1,
        MAX_WORKERS=2,
    )
    make_worker(name="a", queues=["a"])
    for name in ("b", "c"):
        make_worker(name=name, host=name, queues=["a"])
        make_worker(name=f"silent {name}", last_seen_at=DatabaseNow(-100))
    JobFactory(queue="a")
    assert problem_kinds(host="b") == problem_kinds(host="c") == []
    assert problem_kinds(max_silent=2) == [] and problem_kinds(max_silent=1) == [
        "silent"
    ]
    JobFactory(queue="zz", run_at=DatabaseNow(-361))
    assert problem_kinds() == problem_kinds(queues=("zz",)) == ["age", "workers"]
    [queue] = health("default", Limits(queues=("zz",))).figures.queues
    assert (queue.name, queue.ready) == ("zz", 1)

    JobFactory.create_batch(4, failed=True, queue="a")
    JobFactory(failed=True, queue="zz", task="b")
    other_checks_off = {"max_age": None, "need_workers": False}
    assert problem_kinds(max_failures=5, **other_checks_off) == []
    [problem] = health("default", Limits(max_failures=4, **other_checks_off)).problems
    assert problem.sentence == "5 jobs or more failed within 1 hour; the limit is 4."
    assert problem_kinds(max_failures=0, queues=("zz",), **other_checks_off) == [
        "failures"
    ]


def test_problems_of_same_kind_are_truncated(monkeypatch):
    patch_monitoring_limits(monkeypatch, MAX_PROBLEMS_PER_KIND=2)
    for number in range(5):
        JobFactory(queue=f"q{number}")
    report = health("default", Limits())
    assert [problem.data for problem in report.problems[1:]] == [
        {"queue": "q1"},
        {"further": 3},
    ]
    assert report.number == 5 and "3 more problems" in report.problems[-1].sentence


def test_schedule_queries_are_limited(monkeypatch):
    patch_monitoring_limits(monkeypatch, MAX_PROBLEMS_PER_KIND=2, MAX_SCHEDULES=2)
    create_schedule(name="ended", next_tick=None)
    for hours in range(1, 6):
        create_schedule(name=f"s{hours}", ago=hours * INTERVAL)
    with capture_statements() as sent:
        found, left_out = current.read_schedules("default")
        *reported, rest = health("default", Limits()).problems
    assert ([one.name for one in found], left_out) == (["s5", "s4"], 4)
    assert [one.data["schedule"] for one in reported] == ["s5", "s4"]
    assert rest.data == {"further": 3}
    reads = [sql for sql in sent if "leasequeue_schedule" in sql]
    assert all("LIMIT" in sql or "COUNT" in sql for sql in reads)


def test_host_check_requires_live_worker_on_host():
    make_worker(host="a")
    make_worker(name="b", host="b", last_seen_at=DatabaseNow(-61))
    assert problem_kinds(host="a") == []
    assert problem_kinds(host="b") == problem_kinds(host="c") == ["host"]


def test_read_only_database_is_a_problem(monkeypatch):
    """The problem is reported with other checks off. test_why.py uses a real read-only DB."""
    monkeypatch.setattr(db, "accepts_writes", lambda using: False)
    assert problem_kinds(max_age=None, need_workers=False) == ["read_only"]


def test_statistics_query_count_is_constant():
    """The number of queries doesn't depend on jobs, queues or tasks, and none takes locks."""
    counts = set()
    for number in range(3):
        for queue in ("a", "b", "c")[: number + 1]:
            JobFactory(queue=f"{queue}{number}")
            JobFactory(queue=f"{queue}{number}", task=queue, failed=True)
            JobFactory(queue=f"{queue}{number}", leased=True)
        with capture_statements() as seen:
            figures("default")
        counts.add(len(seen))
        assert not [sql for sql in seen if "UPDATE" in sql]
    assert counts == {15}


@pytest.mark.parametrize("wait", ["rate", "concurrency", "after_group"])
def test_blocked_backlog_hides_no_other_queue(monkeypatch, wait):
    monkeypatch.setattr(current, "MAX_JOB_COUNT", 3)
    for queue, count in (("a", 10), ("b", 2)):
        options = {wait: Rate(queue, 1, per=3600) if wait == "rate" else queue}
        task = add.using(queue=queue, **options)
        first = add.using(queue=queue, group=queue) if wait == "after_group" else task
        Job.objects.dispatch_many([first.spec(1, 2), *[task.spec(1, 2)] * count])
    while claim() + claim():
        pass
    a, b = current.figures("default").queues
    assert (a.blocked, a.more, b.blocked) == (4, ("blocked",), 2)
    # The index of waits for groups isn't sorted by queue.
    assert b.more == (("blocked",) if wait == "after_group" else ())
