"""Every kind of run passes the same stages, in a worker and in the test helpers."""

from unittest import mock

import pytest

from django_leasequeue.extensions import register_task
from django_leasequeue.tasks import registry
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.run.lifecycle import RunLifecycle
from tests.support.executor import ExecutorHarness

pytestmark = pytest.mark.django_db(transaction=True)


def divide(context, divisor):
    return 1 / divisor


async def adivide(context, divisor):
    return 1 / divisor


KINDS = {"sync": (divide, False), "async": (adivide, False), "atomic": (divide, True)}


@pytest.fixture(params=["worker", "test helpers"])
def run(request):
    """Return a function that runs one job, and returns the label of its outcome."""

    def run(kind, divisor, **options):
        function, atomic = KINDS[kind]
        options |= {"name": "tests.divide", "atomic": atomic, "max_attempts": 1}
        register_task(function, module="tests.tasks", **options).dispatch(divisor)
        if request.param == "test helpers":
            return run_jobs(raises=False)[0].word
        working = ExecutorHarness()
        try:
            return working.wait_for_outcome(*working.start_all())
        finally:
            working.executor.close(60, 0)

    registry.autodiscover()
    with mock.patch.dict(registry._tasks_by_name):
        yield run


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("divisor", "label", "skipped"),
    [(1, "succeeded", "handle_exception"), (0, "failed", "handle_return")],
)
def test_each_stage_runs_once_in_the_order_of_the_class(
    run, kind, divisor, label, skipped, monkeypatch
):
    stages = [
        name
        for name, value in vars(RunLifecycle).items()
        if callable(value) and (name in ("__enter__", "__exit__") or name[0] != "_")
    ]
    passed = []
    for name in stages:
        method = getattr(RunLifecycle, name)

        def record(*args, method=method):
            passed.append(method.__name__)
            return method(*args)

        monkeypatch.setattr(RunLifecycle, name, record)
    assert run(kind, divisor) == label
    assert passed == [name for name in stages if name != skipped]


@pytest.mark.parametrize("kind", KINDS)
def test_before_outcome_follows_only_sync_tasks_without_atomic(run, kind):
    hook = mock.Mock(return_value=None)
    assert run(kind, 1, before_outcome=hook) == "succeeded"
    assert hook.call_count == (kind == "sync")


def test_error_in_before_outcome_is_logged_without_hidden_arguments(run, caplog):
    secret = 918273645
    hook = mock.Mock(side_effect=ValueError(f"No account {secret}"))
    assert run("sync", secret, before_outcome=hook, redact="divisor") == "succeeded"
    assert "its before_outcome hook raised" in caplog.text
    assert "No account [hidden]" in caplog.text
    assert str(secret) not in caplog.text
