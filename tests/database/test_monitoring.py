"""monitoring: the figures of a queue, and whether they are as they should be."""

from datetime import timedelta

import pytest

from django_leasequeue import db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Queue, Worker
from django_leasequeue.models.job import GroupWait
from django_leasequeue.monitoring import Limits, current, failures, figures, health
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Blocked
from django_leasequeue.worker.child.dependency_checker import GroupChecker
from tests.admin.pages import limit_figures
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import claim, statements
from tests.support.scheduling import STEP, a_schedule
from tests.tasks import add


def of(name):
    [found] = [one for one in figures("default").queues if one.name == name]
    return found


def problems(**limits):
    return [problem.kind for problem in health("default", Limits(**limits)).problems]


def test_queues():
    """Each with what is ready, waits and runs; none that have only finished jobs."""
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
    found = {one.name: one for one in figures("default").queues}
    assert list(found) == ["busy", "held", "mail", "video"]
    mail, video, held = found["mail"], found["video"], found["held"]
    assert (mail.ready, mail.waiting, mail.running, mail.workers) == (3, 4, 1, 2)
    assert 90 <= mail.oldest_ready < 150
    assert (mail.blocked, video.blocked, mail.paused_at) == (2, 0, None)
    assert (video.ready, video.waiting, video.oldest_ready) == (0, 1, None)
    assert (held.paused, held.ready, held.waiting) == (True, None, 1)
    assert (held.paused_by, held.reason) == ("ann", "The server is down.")
    assert held.as_dict()["paused_at"] == held.paused_at.isoformat()
    assert (found["busy"].running, found["busy"].workers) == (1, 1)


def test_more_than_are_counted(monkeypatch):
    monkeypatch.setattr(current, "MOST_COUNTED", 2)
    JobFactory.create_batch(5, queue="mail")
    JobFactory.create_batch(5, queue="mail", priority=3, leased=True)
    mail = of("mail")
    assert (mail.ready, mail.waiting, mail.running) == (3, 3, 3)


def test_failures_of_the_window():
    """By queue and task, most first; not those before it."""
    JobFactory.create_batch(2, failed=True, queue="mail")
    JobFactory(failed=True, queue="mail", task="b")
    JobFactory(failed=True, queue="A", task="b")
    JobFactory(failed=True, task="old", finished_at=DatabaseNow(-timedelta(hours=2)))
    JobFactory(succeeded=True, task="fine")
    found = [(one.queue, one.task, one.count) for one in failures("default", 3600)]
    assert found == [("mail", "tests.tasks.add", 2), ("A", "b", 1), ("mail", "b", 1)]
    assert failures("default", 0) == []


def test_all_is_well():
    assert problems() == []
    make_worker()
    JobFactory()
    found = health("default", Limits(max_failures=0, max_silent=0, host="host"))
    assert found.is_well
    assert found.as_dict() == {"status": "ok", "problems": [], "warnings": []}


def test_a_ready_job_has_waited_for_long():
    make_worker()
    JobFactory(queue="mail", run_at=DatabaseNow(-361))
    [problem] = health("default", Limits()).problems
    assert problem.kind == "age" and 361 <= problem.data["age"] < 420
    assert problem.sentence == (
        "Queue 'mail': the oldest ready job has waited for 6 minutes; the limit is 5 minutes."
    )
    assert problems(max_age=600) == problems(max_age=None) == []
    assert problems(queues=("video",)) == []
    Queue.objects.pause("mail")
    assert problems() == []


@pytest.mark.parametrize(
    "limits", [{}, {"limits": [], "blocked": Blocked.NO_BUT_LIMITED}]
)
def test_time_spent_blocked_is_no_wait_for_a_worker(limits):
    JobFactory(run_at=DatabaseNow(-9000), unblocked_at=DatabaseNow(-100), **limits)
    assert 100 <= of("default").oldest_ready < 500
    # A job behind it has waited longer. It was unblocked before it was due.
    JobFactory(run_at=DatabaseNow(-1000), unblocked_at=DatabaseNow(-5000), **limits)
    queue = of("default")
    assert 1000 <= queue.oldest_ready < 1500
    assert (queue.ready, queue.waiting, queue.blocked) == (2, 2, 0)
    Queue.objects.pause("default")
    assert of("default").waiting == 2
    Queue.objects.resume("default")
    assert of("default").oldest_ready < 500


def test_a_job_that_gets_its_slot_has_not_waited_for_a_worker():
    make_worker()
    keyed = {"concurrency_key": "k", "concurrency_limit": 1}
    JobFactory.create_batch(3, run_at=DatabaseNow(-9000), **keyed)
    [first] = claim(limit=3)
    assert (of("default").blocked, problems()) == (2, [])
    Job.objects.settle([(first, Succeeded(None))])
    assert (of("default").ready, problems()) == (1, [])


@pytest.mark.parametrize("option", ["after", "after_group"])
def test_a_follower_has_not_waited_for_a_worker(option):
    make_worker()
    first = Job.objects.dispatch(add, args=[1, 2], group="g").job
    follows = {option: first if option == "after" else "g"}
    Job.objects.dispatch(add, args=[1, 2], **follows)
    Job.objects.update(run_at=DatabaseNow(-9000))
    Job.objects.settle([(job, Succeeded(None)) for job in claim()])
    GroupChecker("default").look()
    assert (of("default").ready, problems()) == (1, [])


def warnings(**limits):
    return {one.kind: one.data for one in health("default", Limits(**limits)).warnings}


def test_warnings_fail_no_probe(monkeypatch):
    limit_figures(monkeypatch, MANY_PAUSED=2, MANY_BLOCKED=2)
    assert warnings() == {"no_worker": {}}
    assert warnings(need_workers=False) == {}
    make_worker(name="live")
    make_worker(name="killed", last_seen_at=DatabaseNow(-100))
    Queue.objects.pause("held")
    JobFactory(queue="held")
    JobFactory(blocked=1, concurrency_key="k")
    JobFactory(leased=True, worker="live")
    assert warnings() == {}
    JobFactory(queue="held")
    JobFactory(blocked=Blocked.AWAITS_TURN, limits=[])
    JobFactory(leased=True, worker="killed")
    assert warnings() == {
        "stranded": {"worker": "killed", "count": 1},
        "paused": {"queue": "held", "count": 2},
        "blocked": {"queue": "default", "count": 2},
    }
    assert list(warnings(queues=("held",))) == ["paused"]
    JobFactory(expired=True, worker="unlisted")
    assert figures("default").stranded == {"killed": 1, "unlisted": 1}
    assert problems() == []


def test_queues_that_the_figures_omit_get_warnings(monkeypatch):
    limit_figures(monkeypatch, MOST_QUEUES=1, MANY_PAUSED=2, MANY_BLOCKED=2)
    make_worker()
    JobFactory(queue="a")
    JobFactory(queue="b", blocked=1, concurrency_key="k")
    JobFactory.create_batch(2, queue="c", blocked=1, concurrency_key="k")
    JobFactory.create_batch(2, queue="held")
    Queue.objects.pause("held")
    assert warnings() == {
        "paused": {"queue": "held", "count": 2},
        "blocked": {"queue": "c", "count": 2},
    }
    found = figures("default")
    assert ([one.name for one in found.queues], found.more_queues) == (["a"], 3)


def test_no_worker_takes_a_queue():
    JobFactory(queue="mail")
    JobFactory(queue="later", scheduled=True)
    assert problems() == ["workers"]
    assert problems(need_workers=False) == []
    make_worker(queues=["video"])
    assert problems() == ["workers"]
    make_worker(name="second", queues=["mail"])
    assert problems() == []
    Worker.objects.update(last_seen_at=DatabaseNow(-61))
    assert problems() == ["workers"]


def test_too_many_have_failed():
    JobFactory.create_batch(3, failed=True, queue="mail")
    assert problems(max_failures=3) == []
    assert problems(max_failures=2) == ["failures"]
    assert problems(max_failures=2, queues=("video",)) == []
    Job.objects.update(finished_at=DatabaseNow(-100))
    assert problems(max_failures=2, window=60) == []


def test_workers_have_vanished():
    make_worker(last_seen_at=DatabaseNow(-61))
    assert problems() == problems(max_silent=1) == []
    assert problems(max_silent=0) == ["silent"]


def test_it_is_not_well_because_nothing_was_checked(monkeypatch):
    """What figures leave out or count no further is judged all the same."""
    limit_figures(
        monkeypatch, MOST_QUEUES=1, MOST_COUNTED=2, MOST_KINDS=1, MOST_WORKERS=2
    )
    make_worker(name="a", queues=["a"])
    for name in ("b", "c"):
        make_worker(name=name, host=name, queues=["a"])
        make_worker(name=f"silent {name}", last_seen_at=DatabaseNow(-100))
    JobFactory(queue="a")
    assert problems(host="b") == problems(host="c") == []
    assert problems(max_silent=2) == [] and problems(max_silent=1) == ["silent"]
    JobFactory(queue="zz", run_at=DatabaseNow(-361))
    assert problems() == problems(queues=("zz",)) == ["age", "workers"]
    [queue] = health("default", Limits(queues=("zz",))).figures.queues
    assert (queue.name, queue.ready) == ("zz", 1)

    JobFactory.create_batch(4, failed=True, queue="a")
    JobFactory(failed=True, queue="zz", task="b")
    few = {"max_age": None, "need_workers": False}
    assert problems(max_failures=5, **few) == []
    [problem] = health("default", Limits(max_failures=4, **few)).problems
    assert problem.sentence == "5 jobs or more failed within 1 hour; the limit is 4."
    assert problems(max_failures=0, queues=("zz",), **few) == ["failures"]


def test_many_problems_of_a_kind(monkeypatch):
    limit_figures(monkeypatch, MOST_TOLD=2)
    for number in range(5):
        JobFactory(queue=f"q{number}")
    found = health("default", Limits())
    assert [problem.data for problem in found.problems[1:]] == [
        {"queue": "q1"},
        {"further": 3},
    ]
    assert found.number == 5 and "3 more problems" in found.problems[-1].sentence


def test_of_many_schedules_only_the_first_are_read(monkeypatch):
    limit_figures(monkeypatch, MOST_TOLD=2, MOST_SCHEDULES=2)
    a_schedule(name="ended", next_tick=None)
    for hours in range(1, 6):
        a_schedule(name=f"s{hours}", ago=hours * STEP)
    with statements() as sent:
        found, left_out = current.schedules("default")
        *told, rest = health("default", Limits()).problems
    assert ([one.name for one in found], left_out) == (["s5", "s4"], 4)
    assert [one.data["schedule"] for one in told] == ["s5", "s4"]
    assert rest.data == {"further": 3}
    reads = [sql for sql in sent if "leasequeue_schedule" in sql]
    assert all("LIMIT" in sql or "COUNT" in sql for sql in reads)


def test_a_worker_of_this_host():
    make_worker(host="a")
    make_worker(name="b", host="b", last_seen_at=DatabaseNow(-61))
    assert problems(host="a") == []
    assert problems(host="b") == problems(host="c") == ["host"]


def test_read_only(monkeypatch):
    """test_why.py has it of a database that is; whatever else is asked, it is told."""
    monkeypatch.setattr(db, "takes_writes", lambda using: False)
    assert problems(max_age=None, need_workers=False) == ["read_only"]


def test_statements():
    """As many, however many jobs, queues and tasks there are; no locks."""
    counts = set()
    for number in range(3):
        for queue in ("a", "b", "c")[: number + 1]:
            JobFactory(queue=f"{queue}{number}")
            JobFactory(queue=f"{queue}{number}", task=queue, failed=True)
            JobFactory(queue=f"{queue}{number}", leased=True)
        with statements() as seen:
            figures("default")
        counts.add(len(seen))
        assert not [sql for sql in seen if "UPDATE" in sql]
    assert counts == {14}
