"""A project that declares its tasks on another Celery app than the one that workers run."""

import pytest
from celery import Celery, _state, chord

from django_leasequeue.contrib.celery import sending
from tests.celery import fresh_app
from tests.celery.checks.test_checks import check
from tests.celery.helpers import get_job, run_all

app = fresh_app.app
BRIDGE = "leasequeue://"


@pytest.fixture
def make_app(app, monkeypatch):
    """Return a function that creates an app, whose tasks aren't shared with later tests."""
    monkeypatch.setattr(_state, "_on_app_finalizers", {*_state._on_app_finalizers})

    def make(broker=BRIDGE, backend=BRIDGE):
        options = {"fixups": [], "set_as_current": False}
        return Celery("second", broker=broker, backend=backend, **options)

    return make


@pytest.fixture
def declare(monkeypatch):
    """Return a function that does what `@app.task` does at the top level of this module."""

    def declare(app, function, **options):
        task = app.task(**options)(function)
        monkeypatch.setitem(globals(), function.__name__, task)
        return task

    return declare


def total(numbers):
    return sum(numbers)


def flaky(self):
    if not self.request.retries:
        raise self.retry(countdown=1)
    return self.request.retries


def test_e502_second_app_has_another_broker(make_app, declare, monkeypatch):
    second = make_app("filesystem://:secret@")
    declare(second, total)
    declare(second, flaky, bind=True)
    text = check("E502")
    assert "'second'" in text and f"{__name__}.flaky" in text and "secret" not in text
    monkeypatch.setenv("CELERY_BROKER_URL", BRIDGE)
    check()


def test_e502_environment_overrides_the_setting(app, monkeypatch):
    monkeypatch.setenv("CELERY_BROKER_URL", "filesystem://")
    assert "environment variable" in check("E502")


def test_e519_second_app_has_another_result_backend(make_app, declare):
    declare(make_app(backend="cache+memory://"), total)
    assert "'second'" in check("E519")


@pytest.mark.parametrize("backend", [BRIDGE, None])
def test_second_app_on_the_bridge_gets_no_message(make_app, declare, backend):
    declare(make_app(backend=backend), total)
    check()


def test_app_of_another_service_gets_no_message(app, make_app, declare):
    declare(app, total)
    other = make_app("memory://", "cache+memory://")
    declare(other, flaky, shared=False)
    assert f"{__name__}.total" in other.tasks
    check()


@pytest.mark.django_db
def test_results_retries_canvas_and_revoke_work_through_it(make_app, declare):
    second = make_app()
    add, retry = declare(second, total), declare(second, flaky, bind=True)
    summed, revoked = chord([add.s([1, 2]), retry.s()], add.s()).delay(), add.delay([])
    revoked.revoke()
    run_all(through=30)
    assert summed.app is second
    assert (summed.get(), revoked.state) == (4, "REVOKED")


@pytest.mark.django_db
def test_task_imported_after_the_first_send_keeps_its_options(
    make_app, declare, monkeypatch
):
    second = make_app()

    def import_module(name):
        if not hasattr(flaky, "delay"):
            declare(second, flaky, bind=True, max_retries=8)

    monkeypatch.setattr(sending, "import_module", import_module)
    declare(second, total).delay([])
    import_module(__name__)
    assert get_job(flaky.delay()).max_attempts == 9
