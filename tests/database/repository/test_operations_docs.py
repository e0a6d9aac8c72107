"""Check that the commands, lists and code samples in the operations docs are correct."""

import json
import logging
import logging.config
import shlex
from types import ModuleType
from unittest import mock

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue import every
from django_leasequeue.conf import conf
from django_leasequeue.management.commands import checkjobs
from django_leasequeue.models import Job, Schedule
from tests import tasks
from tests.support import documents
from tests.support.factories import JobFactory
from tests.support.processes import ROOT

MONITORING_PAGE = (ROOT / "docs/reference/monitoring.md").read_text()
_, URLS, _, TRACING = documents.blocks("python", MONITORING_PAGE)
JSON_LOG = """\
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"json": {
        "()": "pythonjsonlogger.json.JsonFormatter",
        "fmt": "%(levelname)s %(name)s %(message)s",
        "timestamp": True,
    }},
    "handlers": {"json": {"class": "logging.StreamHandler", "formatter": "json"}},
    "loggers": {"django_leasequeue": {"handlers": ["json"], "level": "INFO"}},
}
"""


def run_documented_command(line):
    """Run a `$ python manage.py ...` line from the docs and return its exit code."""
    argv = shlex.split(line)
    assert argv[:3] == ["$", "python", "manage.py"]
    try:
        call_command(*argv[3:])
    except CommandError as error:
        return error.returncode
    return 0


def test_restored_backup_snippet_cancels_jobs_and_pauses_schedules():
    for trait in ({}, {"scheduled": True}, {"leased": True}):
        JobFactory(**trait)
    Schedule.objects.put("sum", tasks.add, every(minutes=1), args=[1, 2])
    *_, code = documents.blocks(
        "python", (ROOT / "docs/reference/deployment.md").read_text()
    )
    exec(code, {})
    assert [job.status for job in Job.objects.all()] == ["cancelled"] * 3
    assert Schedule.objects.get().paused_at is not None


def test_documented_checkjobs_defaults():
    parser = checkjobs.Command().create_parser("manage.py", "checkjobs")
    spans = [parser.get_default(name) for name in ("max_age", "max_late", "window")]
    assert spans == [300, 300, 3600]
    assert MONITORING_PAGE.count("five minutes") == 2


def test_monitoring_urls_example(client, settings, monkeypatch):
    monkeypatch.setenv("QUEUE_TOKEN", "t" * 16)
    urls = ModuleType("urls")
    exec(URLS, vars(urls))
    settings.ROOT_URLCONF = urls
    headers = {"Authorization": f"Bearer {'t' * 16}"}
    for url in ("/health/queue/", "/metrics/queue/"):
        assert client.get(url, headers=headers).status_code == 200
        assert client.get(url).status_code == 403
    for url in ("/queue/health/", "/queue/metrics/"):
        assert client.get(url, headers=headers).status_code == 403


def test_tracing_example(settings):
    # The tracer provider can only be set once per process, so the call is mocked.
    with mock.patch("opentelemetry.trace.set_tracer_provider") as set_provider:
        exec(TRACING, names := {})
    names["provider"].shutdown()
    set_provider.assert_called_once_with(names["provider"])
    settings.LEASEQUEUE = names["LEASEQUEUE"]
    assert conf.tracer is not None


def capture_job_logs(snippet, capsys):
    """Cancel, retry and run a job with the snippet's LOGGING. Return the job and output."""
    exec(snippet, names := {})
    package = logging.getLogger("django_leasequeue")
    level = package.level
    # Stop dictConfig() from closing pytest's log handlers.
    with (
        mock.patch("logging.config._clearExistingHandlers"),
        mock.patch.object(package, "handlers", []),
    ):
        logging.config.dictConfig(names["LOGGING"])
        try:
            job = tasks.fail.dispatch("two\nlines").job
            job.cancel()
            job.retry()
            run_documented_command(f"$ python manage.py runjobs --job {job.pk}")
        finally:
            package.setLevel(level)
    return Job.objects.get(), "".join(capsys.readouterr())


@pytest.mark.django_db(transaction=True)
def test_json_logging_example(capsys):
    job, output = capture_job_logs(JSON_LOG, capsys)
    lines = map(json.loads, output.splitlines())
    cancel, retry, end = (record for record in lines if record.get("job_id") == job.pk)
    assert [cancel["change"], retry["change"]] == ["cancelled", "retried"]
    assert (end["task"], end["attempt"]) == (job.task, 1)
    assert (end["outcome"], end["exception_class"]) == ("failed", "builtins.ValueError")
    assert end["seconds"] == pytest.approx(job.run_seconds, abs=1e-5)
    assert "two\nlines" in end["exc_info"]
