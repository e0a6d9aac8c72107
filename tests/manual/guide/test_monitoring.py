"""Run the examples of docs/guide/monitoring.md."""

import logging
import logging.config
import sys
from types import ModuleType
from unittest import mock

import pytest
from django.core.management import call_command

from django_leasequeue.db import DatabaseNow
from django_leasequeue.worker.reporting import log
from tests.manual.pages import run_command
from tests.support import documents
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import temporary_task
from tests.support.processes import ROOT

PAGE = (ROOT / "docs/guide/monitoring.md").read_text()
URLS, SENTRY, JOB_LOG = documents.blocks("python", PAGE)


def test_health_check(manual, client, settings, monkeypatch):
    def get_status(token="t" * 16):
        headers = {"Authorization": f"Bearer {token}"}
        return client.get("/health/queue/", headers=headers).status_code

    monkeypatch.setenv("QUEUE_TOKEN", "t" * 16)
    settings.ROOT_URLCONF = urls = ModuleType("urls")
    exec(URLS, vars(urls))
    assert (get_status(), get_status("wrong")) == (200, 403)
    JobFactory()
    assert get_status() == 503
    make_worker()
    assert get_status() == 200
    JobFactory(queue="mail", run_at=DatabaseNow(-12 * 60))
    assert get_status() == 503
    page = manual("guide/monitoring.md")
    page.blocks("Add a health check")[1].run()
    assert page.exit_codes == [1]

    run_command("python manage.py pausequeue mail")
    JobFactory(failed=True)
    assert get_status() == 200
    assert run_command("python manage.py checkjobs --max-failures 0")[0] == 1


def test_sentry_example(monkeypatch):
    """Use a stub of sentry_sdk. The example was tried with versions 2.78 and 3.1."""
    init_options, logs = {}, ModuleType("sentry_sdk.integrations.logging")
    logs.LoggingIntegration = dict
    sdk = ModuleType("sentry_sdk")
    sdk.init = init_options.update
    monkeypatch.setitem(sys.modules, "sentry_sdk", sdk)
    monkeypatch.setitem(sys.modules, "sentry_sdk.integrations", ModuleType("with it"))
    monkeypatch.setitem(sys.modules, logs.__name__, logs)
    exec(SENTRY, {})
    assert init_options["integrations"] == [{"event_level": logging.ERROR}]
    events = [{"logger": log.logger.logger.name}, {"logger": "django.tasks"}, {}]
    assert [init_options["before_send"](event, {}) for event in events] == [
        events[0],
        None,
        {},
    ]


@pytest.mark.django_db(transaction=True)
def test_job_filter_example(capsys):
    exec(JOB_LOG, names := {})
    shop, level = logging.getLogger("shop"), logging.root.level
    with (
        mock.patch("logging.config._clearExistingHandlers"),
        mock.patch.object(logging.root, "handlers", []),
        temporary_task(lambda: shop.info("Charging."), name="shop.tasks.charge_order"),
    ):
        logging.config.dictConfig(names["LOGGING"])
        try:
            job = JobFactory(pk=41, task="shop.tasks.charge_order", args=[])
            call_command("runjobs", "--job", job.pk)
            shop.info("Outside.")
        finally:
            logging.root.setLevel(level)
    lines = capsys.readouterr().err.splitlines()
    assert documents.blocks("text", PAGE)[0].strip() in lines
    assert lines[-1] == "INFO [- -] Outside."
