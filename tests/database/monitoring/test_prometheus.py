"""Tests for the Prometheus metrics, and the alert rules and dashboard in the docs."""

import json
import re
import subprocess
import sys

import pytest
from django.db import OperationalError
from django.test import RequestFactory
from prometheus_client.parser import text_string_to_metric_families

from django_leasequeue import Rate, every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, LimitKey, Schedule
from django_leasequeue.monitoring import prometheus
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.views import MetricsView
from tests.support import documents
from tests.support.databases.server_programs import find_promtool
from tests.support.factories import JobFactory, make_worker
from tests.support.helpers import failing_statements
from tests.support.job_rows import claim, temporary_task
from tests.support.processes import ROOT
from tests.support.scheduling import create_schedule
from tests.tasks import add

MONITORING_PAGE = (ROOT / "docs/reference/monitoring.md").read_text()
ALERTS = (ROOT / "docs/monitoring/alerts.yml").read_text()
DASHBOARD = (ROOT / "docs/monitoring/grafana.json").read_text()
TOKEN = "t" * 16
ACCEPT_VALUE = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1"


def scrape(accept=ACCEPT_VALUE, url="/", token=TOKEN):
    headers = {"Accept": accept, "Authorization": f"Bearer {token}"}
    return MetricsView.as_view(token=TOKEN)(RequestFactory().get(url, headers=headers))


@pytest.fixture
def text():
    JobFactory(run_at=DatabaseNow(-600))
    JobFactory(scheduled=True)
    JobFactory(leased=True)
    make_worker()
    create_schedule()
    Schedule.objects.update(next_tick=DatabaseNow(-600))
    stats = run_counts.RunStats()
    stats.record_run("succeeded", 3, 0.25)
    stats.record_run("retried", 3, 2)
    run_counts.RunCountReport("default", {("empty", 'a"b'): stats}).save()
    return scrape().content.decode()


def test_metric_values(text):
    samples = {
        (sample.name.removeprefix("leasequeue_"), *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    expected = {
        ("ready_jobs", "default"): 1,
        ("waiting_jobs", "default"): 2,
        ("running_jobs", "default"): 1,
        ("ready_jobs", "empty"): 0,
        ("runs_total", "retried", "empty", 'a"b'): 1,
        ("runs_total", "failed", "empty", 'a"b'): 0,
        ("run_seconds_bucket", "0.25", "empty", 'a"b'): 1,
        ("run_seconds_bucket", "2.5", "empty", 'a"b'): 2,
        ("wait_seconds_sum", "empty", 'a"b'): 6,
        ("live_workers",): 1,
        ("late_schedules",): 1,
    }
    assert {key: samples[key] for key in expected} == expected
    assert samples["oldest_ready_seconds", "default"] > 0


def scrape_failures():
    return {
        (sample.labels["queue"], sample.labels["task"]): sample.value
        for family in text_string_to_metric_families(scrape().content.decode())
        for sample in family.samples
        if sample.labels.get("outcome") == "failed"
    }


def report_failure(*pair):
    stats = run_counts.RunStats()
    stats.record_run("failed", 3, 2)
    run_counts.RunCountReport("default", {pair: stats}).save()


@pytest.mark.server
def test_task_has_zeros_before_its_first_run():
    def scrape_new_task():
        found = scrape_failures().items()
        return {queue: n for (queue, task), n in found if task in ("new", "old")}

    rules = [every(hours=1), every(days=1, name="daily", queue="night")]
    options = {"name": "new", "aliases": ["old"], "queue": "mail", "schedule": rules}
    with temporary_task(lambda: None, **options):
        assert scrape_new_task() == {"mail": 0, "night": 0}
        report_failure("night", "new")
        assert scrape_new_task() == {"mail": 0, "night": 1}


def test_zeros_stay_within_the_limit_on_labels(monkeypatch):
    monkeypatch.setattr(run_counts, "MAX_QUEUE_TASK_PAIRS", 2)
    report_failure("z", "gone")
    assert sorted(scrape_failures().values()) == [0, 1]


def test_no_zeros_for_the_queues_of_another_database(monkeypatch):
    monkeypatch.setattr(prometheus.routing, "get_other_database", lambda *args: "other")
    assert scrape_failures() == {}


def test_broken_task_module_does_not_fail_the_scrape(monkeypatch):
    monkeypatch.setattr(prometheus.task_registry, "autodiscover", lambda: 1 / 0)
    assert scrape_failures()["default", add.name] == 0


def test_response_format_follows_accept_header():
    for accept in ("*/*", "application/json, text/plain, */*"):
        assert scrape(accept)["Content-Type"] == "application/json"
    for response in (
        scrape("text/plain; version=0.0.4"),
        scrape("*/*", "/?format=prometheus"),
    ):
        assert response.content.startswith(b"# HELP")


def test_scrape_error_responses(monkeypatch):
    assert scrape(token="wrong").status_code == 403
    with failing_statements(OperationalError("away")):
        assert scrape().status_code == 503
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    assert scrape().status_code == 406
    assert b"django-leasequeue[prometheus]" in scrape().content


def test_documented_metrics_match_exported_metrics(text):
    listed = re.findall(r"^\| `(leasequeue_\w+)`", MONITORING_PAGE, re.M)
    assert sorted(listed) == sorted(re.findall(r"^# TYPE (\w+)", text, re.M))
    names = re.compile(r"leasequeue_\w+")
    assert {*names.findall(ALERTS + DASHBOARD)} <= {*names.findall(text)}


@pytest.mark.skipif(
    not find_promtool(), reason="Requires promtool, which --matrix installs"
)
def test_promtool_accepts_metrics_config_rules_and_queries(text, tmp_path):
    panels = json.loads(DASHBOARD.replace("$__rate_interval", "5m"))["panels"]
    rules = [
        {"record": f"panel{panel['id']}", "expr": panel["targets"][0]["expr"]}
        for panel in panels
    ]
    files = {
        "prometheus.yml": documents.blocks("yaml", MONITORING_PAGE)[0],
        "alerts.yml": ALERTS,
        "queue_token": TOKEN,
        "panels.yml": json.dumps({"groups": [{"name": "panels", "rules": rules}]}),
    }
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    for check in ("metrics", "config prometheus.yml", "rules panels.yml"):
        command = [find_promtool(), "check", *check.split()]
        subprocess.run(command, input=text, text=True, cwd=tmp_path, check=True)


def test_dashboard_matches_grafana_schema():
    """The SDK's models are generated from Grafana's schema and drop unknown keys."""
    pytest.importorskip(
        "grafana_foundation_sdk", reason="Requires the `deployment` extra"
    )
    from grafana_foundation_sdk.cog.encoder import JSONEncoder
    from grafana_foundation_sdk.cog.plugins import register_default_plugins
    from grafana_foundation_sdk.models.dashboard import Dashboard

    def leaves(value, *path):
        if not isinstance(value, dict | list):
            return {(*path, value)}
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {leaf for key, one in items for leaf in leaves(one, *path, key)}

    register_default_plugins()
    read = JSONEncoder().encode(Dashboard.from_json(json.loads(DASHBOARD)))
    assert not leaves(json.loads(DASHBOARD)) - leaves(json.loads(read))


def test_only_the_first_limits_get_their_own_series(monkeypatch):
    monkeypatch.setattr(prometheus, "MAX_LABELLED_LIMITS", 2)
    monkeypatch.setattr(prometheus, "MIN_LABELLED_BACKLOG", 3)
    # A key without a backlog is neither labelled nor counted as omitted.
    Job.objects.dispatch_many([add.using(concurrency="user:1").spec(1, 2)] * 3)
    Job.objects.dispatch_many([add.using(rate=Rate("api", 2, per=60)).spec(1, 2)] * 5)
    claim()
    LimitKey.objects.pause("unused")
    for key in "abc":
        LimitKey.objects.override(key, 1, per=0)
    lines = scrape().content.decode().splitlines()
    assert [line for line in lines if re.match(r"\w+_(limit|keys)", line)] == [
        'leasequeue_limit_value{key="api",per="60"} 2.0',
        'leasequeue_limit_usage{key="unused",per="0"} 0.0',
        'leasequeue_limit_usage{key="api",per="60"} 2.0',
        'leasequeue_limit_waiting_jobs{key="unused",per="0"} 0.0',
        'leasequeue_limit_waiting_jobs{key="api",per="60"} 3.0',
        "leasequeue_omitted_limits 3.0",
        "leasequeue_paused_keys 1.0",
        "leasequeue_overridden_limits 3.0",
    ]
