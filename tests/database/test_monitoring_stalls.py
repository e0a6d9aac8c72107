"""How a stall is stored in a worker's row, and reported by health checks and metrics."""

from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Worker
from django_leasequeue.monitoring import Limits, health, prometheus, workers
from django_leasequeue.worker.supervisor.heartbeat import Heartbeat
from tests.support.workers import options

pytestmark = pytest.mark.django_db


@pytest.fixture
def heartbeat():
    """A supervisor whose child "old" stalled and was replaced before the first beat."""
    made = Heartbeat(options(queues="mail"))
    made.enter("old", 1, [])
    made.set_stalled("old", True)
    made.leave("old")
    made.enter("new", 2, [])
    made.beat()
    return made


def kinds(**limits):
    found = health("default", Limits(**limits))
    return [one.kind for one in found.problems], [one.kind for one in found.warnings]


def age_stall(seconds):
    past = DatabaseNow(-seconds)
    Worker.objects.filter(name="old").update(stalled_at=past, last_seen_at=past)


def test_stalled_worker_is_neither_live_nor_silent(heartbeat):
    for seconds in (0, 3600):
        age_stall(seconds)
        assert [one.name for one in Worker.objects.stalled()] == ["old"]
        assert [one.name for one in Worker.objects.live()] == ["new"]
        assert not Worker.objects.silent().exists()
        assert [one.state for one in workers("default")] == ["live", "stalled"]


def test_row_outlasts_the_supervisor_even_without_a_beat(heartbeat):
    heartbeat.enter("last", 3, [])
    heartbeat.set_stalled("last", True)
    heartbeat.close()
    assert [one.name for one in Worker.objects.all()] == ["last", "old"]
    assert Worker.objects.stalled().count() == 2


def test_health_fails_for_ten_minutes(heartbeat):
    age_stall(400)
    assert kinds(max_silent=0) == (["stalled"], [])
    age_stall(601)
    assert kinds(max_silent=0) == ([], [])


def test_only_workers_of_the_chosen_queues_count(heartbeat):
    assert kinds(queues=("mail",)) == (["stalled"], [])
    assert kinds(queues=("video",)) == ([], [])


def test_liveness_probe_fails_only_without_a_live_worker(heartbeat):
    host = Worker.objects.first().host
    assert kinds(host=host) == ([], ["stalled"])
    heartbeat.set_stalled("new", True)
    heartbeat.beat()
    assert kinds(host=host)[0] == ["host"]


@pytest.mark.django_db(transaction=True)
def test_commands_and_metrics_report_it(heartbeat):
    output = StringIO()
    with pytest.raises(CommandError, match="1 problem found"):
        call_command("checkjobs", stdout=output)
    call_command("jobs", "stats", stdout=output)
    assert "Worker 'old' was stalled" in output.getvalue()
    assert "Workers: 1 live; 1 stalled." in output.getvalue()
    metrics = prometheus.exposition("default").decode()
    for name, value in (("stalled", 1), ("live", 1), ("silent", 0)):
        assert f"leasequeue_{name}_workers {value}.0" in metrics


def test_admin_reports_it(heartbeat, admin_client):
    old = Worker.objects.get(name="old")
    listed = admin_client.get("/admin/leasequeue/worker/?state=stalled")
    assert list(listed.context["cl"].result_list) == [old]
    page = admin_client.get(f"/admin/leasequeue/worker/{old.pk}/change/")
    assert ">stalled<" in page.text
    dashboard = admin_client.get("/admin/leasequeue/job/dashboard/")
    assert "was stalled" in dashboard.text
    assert ">stalled<" in dashboard.text
