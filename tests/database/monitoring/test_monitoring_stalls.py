"""How a stall is stored in a worker's row, and reported by health checks and metrics."""

from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Worker
from django_leasequeue.monitoring import Limits, health, prometheus, workers
from django_leasequeue.worker.chores.heartbeat import Heartbeat
from tests.support.workers import options

pytestmark = pytest.mark.django_db


@pytest.fixture
def heartbeat():
    """Return a Heartbeat whose child "old" stalled and was replaced before the first beat."""
    made = Heartbeat(options(queues="mail"))
    made.register("old", 1, [])
    made.set_stalled("old", True)
    made.unregister("old")
    made.register("new", 2, [])
    made.run_if_due()
    return made


def problem_and_warning_kinds(**limits):
    report = health("default", Limits(**limits))
    return [item.kind for item in report.problems], [
        item.kind for item in report.warnings
    ]


def set_stall_age(seconds):
    past = DatabaseNow(-seconds)
    Worker.objects.filter(name="old").update(stalled_at=past, last_seen_at=past)


def test_stalled_worker_is_neither_live_nor_silent(heartbeat):
    for seconds in (0, 3600):
        set_stall_age(seconds)
        assert [worker.name for worker in Worker.objects.stalled()] == ["old"]
        assert [worker.name for worker in Worker.objects.live()] == ["new"]
        assert not Worker.objects.silent().exists()
        assert [worker.state for worker in workers("default")] == ["live", "stalled"]


def test_stalled_row_is_kept_after_supervisor_exits_without_beat(heartbeat):
    heartbeat.register("last", 3, [])
    heartbeat.set_stalled("last", True)
    heartbeat.close()
    assert [worker.name for worker in Worker.objects.all()] == ["last", "old"]
    assert Worker.objects.stalled().count() == 2


def test_stall_fails_health_check_for_ten_minutes(heartbeat):
    set_stall_age(400)
    assert problem_and_warning_kinds(max_silent=0) == (["stalled"], [])
    set_stall_age(601)
    assert problem_and_warning_kinds(max_silent=0) == ([], [])


def test_stall_is_only_reported_for_selected_queues(heartbeat):
    assert problem_and_warning_kinds(queues=("mail",)) == (["stalled"], [])
    assert problem_and_warning_kinds(queues=("video",)) == ([], [])


def test_liveness_probe_fails_only_without_a_live_worker(heartbeat):
    host = Worker.objects.first().host
    assert problem_and_warning_kinds(host=host) == ([], ["stalled"])
    heartbeat.set_stalled("new", True)
    heartbeat.run_if_due()
    assert problem_and_warning_kinds(host=host)[0] == ["host"]


@pytest.mark.django_db(transaction=True)
def test_commands_and_metrics_report_stall(heartbeat):
    output = StringIO()
    with pytest.raises(CommandError, match="1 problem found"):
        call_command("checkjobs", stdout=output)
    call_command("jobs", "stats", stdout=output)
    assert "Worker 'old' was stalled" in output.getvalue()
    assert "Workers: 1 live; 1 stalled." in output.getvalue()
    metrics = prometheus.render_metrics("default").decode()
    for name, value in (("stalled", 1), ("live", 1), ("silent", 0)):
        assert f"leasequeue_{name}_workers {value}.0" in metrics


def test_admin_reports_stall(heartbeat, admin_client):
    old = Worker.objects.get(name="old")
    listed = admin_client.get("/admin/leasequeue/worker/?state=stalled")
    assert list(listed.context["cl"].result_list) == [old]
    page = admin_client.get(f"/admin/leasequeue/worker/{old.pk}/change/")
    assert ">stalled<" in page.text
    dashboard = admin_client.get("/admin/leasequeue/job/dashboard/")
    assert "was stalled" in dashboard.text
    assert ">stalled<" in dashboard.text
