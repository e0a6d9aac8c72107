"""Tests for `pausequeue --all`, `pausequeue --wait` and `resumequeue --all`."""

import io
import json
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, connections, transaction
from django.urls import reverse

from django_leasequeue import Rate, clock, db
from django_leasequeue.jobs.leases import claim as claim_module
from django_leasequeue.limits.queue_pauses import SLOW_CLAIM_SECONDS
from django_leasequeue.management import pause_wait
from django_leasequeue.models import Job, Queue
from django_leasequeue.monitoring import prometheus
from django_leasequeue.monitoring.current import read_queues
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.testing import moving_clock
from django_leasequeue.worker.child.claimer import Claimer
from django_leasequeue.worker.connections.database_outage import DatabaseReachability
from django_leasequeue.worker.reporting.drain import (
    count_due_jobs,
    describe_pending_jobs,
)
from tests.database.worker.child.test_claimer_unanswered import (
    TokenTracker,
)
from tests.support.factories import JobFactory, make_worker
from tests.support.helpers import failing_statements, in_thread, paused
from tests.support.job_rows import claim, ids, locked
from tests.support.workers import expire_leases, options
from tests.tasks import add

ALIASES = ["default", "other"]
pytestmark = [pytest.mark.server, pytest.mark.django_db(databases=ALIASES)]
commits = pytest.mark.django_db(transaction=True, databases=ALIASES)


def run(line):
    out = io.StringIO()
    call_command(*line.split(), stdout=out, stderr=out)
    return out.getvalue()


def paused_aliases():
    return [alias for alias in ALIASES if Queue.objects.using(alias).paused()]


def make_claimer(link):
    reachability = DatabaseReachability("default")
    return Claimer(options(), "host:1", link, reachability)


@pytest.fixture
def sleeps(monkeypatch):
    """Return a list of functions, of which each replaces one sleep of --wait."""
    calls = []
    fake = SimpleNamespace(sleep=lambda seconds: calls.pop(0)())
    monkeypatch.setattr(pause_wait, "time", fake)
    return calls


def nothing():
    pass


def test_covers_new_queues_and_leaves_other_pauses_alone():
    Queue.objects.pause("mail", by="ann", reason="Down.")
    Queue.objects.pause("search", until=3600)
    named = Queue.objects.exclude(name=db.GLOBAL_PAUSE)
    before = list(named.values())
    run("pausequeue --all")
    assert paused_aliases() == ALIASES
    job, _ = JobFactory(queue="new"), JobFactory(queue="mail")
    assert not ids(claim())
    with pytest.raises(CommandError, match="resumequeue --all"):
        run("resumequeue new")
    assert "Still paused by name: mail, search." in run("resumequeue --all")
    assert list(named.values()) == before
    assert paused_aliases() == ["default"]
    assert ids(claim()) == [job.pk]


def test_until():
    job = JobFactory()
    with moving_clock() as moving:
        run("pausequeue --all --until 1h --database default")
        assert paused_aliases() == ["default"]
        assert not ids(claim())
        moving.move(3600)
        assert ids(claim()) == [job.pk]


def test_reports_show_the_pause():
    job = JobFactory(run_at=db.DatabaseNow(-7200), created_at=db.DatabaseNow(-7200))
    run("pausequeue --all --by ann")
    assert "resumequeue --all" in str(job.why()[0])
    assert "queue paused" in run("jobs list --state paused")
    assert count_due_jobs(options()) == 0
    assert "1 in paused queues (default)" in describe_pending_jobs(options())
    _, figures = read_queues("default", []).queues
    assert (figures.paused, figures.paused_by, figures.waiting) == (True, "ann", 1)
    run("resumequeue --all")
    [figures] = read_queues("default", []).queues
    assert figures.oldest_ready < 7200


def test_stats_show_no_counts_for_the_pause():
    JobFactory(leased=True)
    run("pausequeue --all")
    [line] = [one for one in run("jobs stats").splitlines() if db.GLOBAL_PAUSE in one]
    assert "paused" in line
    assert "0" not in line
    [queue] = json.loads(run("jobs stats --json"))["queues"]
    assert (queue["name"], queue["paused"], queue["running"]) == ("default", True, 1)


def test_metrics_show_the_pause_without_counts(monkeypatch):
    totals = {("pruned", "task"): run_counts.RunStats()}
    monkeypatch.setattr(run_counts, "read_total_run_stats", lambda using: totals)
    JobFactory(leased=True)
    run("pausequeue --all")
    lines = prometheus.render_metrics("default").decode().splitlines()
    assert 'leasequeue_running_jobs{queue="default"} 1.0' in lines
    assert 'leasequeue_queue_paused{queue="pruned"} 1.0' in lines
    assert [line for line in lines if db.GLOBAL_PAUSE in line] == [
        'leasequeue_queue_paused{queue="(all queues)"} 1.0'
    ]


def test_admin_form_leads_to_a_pause_without_counts(admin_client):
    JobFactory(leased=True)
    url = reverse("admin:leasequeue_queue_add")
    assert db.GLOBAL_PAUSE in admin_client.post(url, {"name": "*"}).text
    page = admin_client.post(url, {"name": db.GLOBAL_PAUSE}, follow=True)
    assert "Check the spelling" not in page.text
    running = {q.name: q.figures["running"] for q in page.context["cl"].result_list}
    assert running["default"] == "1"
    assert not running[db.GLOBAL_PAUSE].isdigit()


@pytest.mark.parametrize("command", ["pausequeue", "resumequeue"])
@pytest.mark.parametrize("name", ["*", db.GLOBAL_PAUSE])
def test_commands_point_to_the_flag(command, name):
    with pytest.raises(CommandError, match="use --all"):
        call_command(command, name)


def test_health_warns_however_few_jobs_wait():
    run("pausequeue --all --until 10m")
    assert "resumequeue --all" not in run("checkjobs")
    run("pausequeue --all")
    assert "resumequeue --all" in run("checkjobs")


def test_admin_shows_and_ends_the_pause(admin_client):
    job = JobFactory()
    run("pausequeue --all")
    jobs = admin_client.get(
        reverse("admin:leasequeue_job_changelist") + "?state=paused"
    )
    assert list(jobs.context["cl"].result_list) == [job]

    def resume(name):
        data = {"action": "resume", "_selected_action": name}
        url = reverse("admin:leasequeue_queue_changelist")
        page = admin_client.post(url, data, follow=True)
        return page.text, page.context["cl"].result_list

    text, queues = resume("default")
    assert "resumequeue --all" in text
    assert all(queue.paused_at for queue in queues)
    _, queues = resume(db.GLOBAL_PAUSE)
    assert not any(queue.paused_at or queue.pk == db.GLOBAL_PAUSE for queue in queues)


def test_replicas_are_skipped(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(connections["other"].settings_dict["TEST"], "MIRROR", "default")
        run("pausequeue --all")
    monkeypatch.setattr(db, "accepts_writes", lambda alias: False)
    run("pausequeue --all")
    assert paused_aliases() == ["default"]


@pytest.mark.parametrize(
    ("name", "age", "expected"),
    [("one", 0, ["default"]), ("one", 3600, ALIASES), ("two", 0, ALIASES)],
    ids=["replica", "restored_dump", "independent"],
)
def test_writable_replica_is_recognized_by_its_workers(name, age, expected):
    make_worker(name="one")
    make_worker(name=name, last_seen_at=db.DatabaseNow(-age), using="other")
    run("pausequeue --all")
    assert paused_aliases() == expected


def test_wait_is_refused_in_a_transaction():
    with pytest.raises(CommandError, match="transaction"), transaction.atomic():
        run("pausequeue --all --wait")
    assert not paused_aliases()


@commits
def test_failing_database_does_not_spare_the_others():
    lost = failing_statements(OperationalError("gone"), match=db.QUEUE_TABLE)
    with lost, pytest.raises(CommandError, match=r"'default': gone\n.*--database"):
        run("pausequeue --all --wait")
    assert paused_aliases() == ["other"]


@pytest.mark.parametrize(
    "flags", ["", "mail --all", "--all --timeout 1", "--all --wait --timeout soon"]
)
def test_wrong_usage_pauses_nothing(flags):
    with pytest.raises(CommandError) as caught:
        run(f"pausequeue {flags}")
    assert (caught.value.returncode, paused_aliases()) == (2, [])


def test_wait_reports_progress_until_jobs_end_or_leases_expire(sleeps):
    job = JobFactory(leased=True)
    JobFactory(leased=True, using="other")
    others = Job.objects.using("other")
    sleeps += [
        nothing,
        nothing,
        Job.objects.filter(pk=job.pk).delete,
        lambda: expire_leases(others),
    ]
    lines = run("pausequeue --all --wait").splitlines()[2:]
    assert [line.split(":")[0] for line in lines] == [
        "Waiting for 2 running jobs",
        "Waiting for 1 running job",
        "No job is running.",
    ]


@commits
def test_job_whose_transaction_blocks_its_renewals_is_still_running(sleeps):
    job = JobFactory(expired=True)
    Queue.objects.pause("default")
    sleeps.append(nothing)
    with locked([job]), pytest.raises(CommandError, match="1 running job"):
        pause_wait.wait_for_running_jobs("default", ["default"], 0, print)


def test_timeout_names_the_jobs_of_the_queue_and_keeps_the_pause(sleeps):
    job, _ = JobFactory(leased=True, queue="mail"), JobFactory(leased=True)
    sleeps.append(nothing)
    with pytest.raises(CommandError, match=f"1 running job: {job.pk} .*tasks.add"):
        run("pausequeue mail --wait --timeout 0")
    assert Queue.objects.get().is_paused


def test_wait_fails_if_the_pause_ends(sleeps):
    sleeps.append(lambda: run("resumequeue --all"))
    with pytest.raises(CommandError, match="has ended"):
        run("pausequeue --all --wait")


@commits
@pytest.mark.parametrize("queue", ["--all", "default"])
def test_claim_in_flight_starts_nothing_after_the_wait(queue):
    add.using(concurrency="one", rate=Rate("api", 1, per=3600)).dispatch(1, 2)
    link = TokenTracker()
    claimer = make_claimer(link)
    with (
        paused(claim_module, "_start_due_jobs") as start,
        in_thread(lambda: [claimer.claim(1).jobs for _ in range(2)]) as claims,
    ):
        start.wait()
        assert "No job is running." in run(f"pausequeue {queue} --wait")
        start.resume()
    assert claims.result() == [[], []]
    job = Job.objects.get()
    assert (job.status, job.attempts, job.started_at) == ("pending", 0, None)
    claimer.close()
    assert not link.tokens
    run(f"resumequeue {queue}")
    assert ids(claim()) == [job.pk]


@commits
@pytest.mark.parametrize(("queue", "count"), [("default", 0), ("mail", 1)])
def test_claim_whose_reply_was_lost_obeys_a_later_pause(monkeypatch, queue, count):
    JobFactory()
    claimer = make_claimer(TokenTracker())
    with monkeypatch.context() as patch:
        patch.setattr(claim_module, "_build_claimed_jobs", lambda *args: 1 / 0)
        assert claimer.claim(1) is None
    Queue.objects.pause(queue)
    now = clock.now
    monkeypatch.setattr(clock, "now", lambda: now() + SLOW_CLAIM_SECONDS)
    result = claimer.claim(1) or claimer.claim(1)
    assert len(result.jobs) == Job.objects.running().count() == count
