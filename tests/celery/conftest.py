"""Fixtures for the tests of the Celery bridge, which need their own settings."""

import json
from contextlib import ExitStack
from functools import partial
from importlib.metadata import version
from pathlib import Path

import pytest
from django.apps import apps
from kombu import pools

_HAS_BRIDGE = apps.is_installed("django_leasequeue.contrib.celery")
_HINT = "Run tests/celery separately, with `--ds tests.celery.settings`."
if not _HAS_BRIDGE:
    collect_ignore_glob = ["*"]


def pytest_configure(config):
    paths = [Path(argument.partition("::")[0]).resolve() for argument in config.args]
    directory = Path(__file__).parent.resolve()
    if not _HAS_BRIDGE and any(path.is_relative_to(directory) for path in paths):
        raise pytest.UsageError(_HINT)


def pytest_terminal_summary(terminalreporter):
    terminalreporter.line(f"Celery {version('celery')}" if _HAS_BRIDGE else _HINT)


@pytest.fixture
def app():
    """Return the project's Celery app."""
    from tests.celery.shop.celery import app

    return app


@pytest.fixture
def celery_task(app, monkeypatch):
    """Return a decorator like `@app.task`, whose tasks exist only during the test."""
    from django_leasequeue.contrib.celery import registration
    from django_leasequeue.tasks import registry

    registry.autodiscover()
    for module in (registry, registration):
        monkeypatch.setattr(module, "_tasks_by_name", dict(module._tasks_by_name))
    names = set(app.tasks)
    yield partial(app.task, shared=False, lazy=False)
    for name in app.tasks.keys() - names:
        del app.tasks[name]


@pytest.fixture
def configure(app, settings):
    """Return a function that changes Celery's settings: `configure(task_routes=...)`.

    A task reads most settings when it is defined, so call this first.
    """

    def clear_caches():
        vars(app).pop("amqp", None)
        vars(app).pop("annotations", None)
        vars(app._local).pop("backend", None)
        # Each connection remembers the queues that it has declared.
        pools.reset()
        app._pool = None

    def change(**values):
        for name, value in values.items():
            setattr(settings, f"CELERY_{name.upper()}", value)
        clear_caches()

    yield change
    clear_caches()


@pytest.fixture
def receive():
    """Return a function that connects to a Celery signal, and returns a list of its calls."""
    with ExitStack() as stack:

        def connect(signal, function=None):
            calls = []

            def receiver(**kwargs):
                calls.append(kwargs if function is None else function(**kwargs))

            signal.connect(receiver, weak=False)
            stack.callback(signal.disconnect, receiver)
            return calls

        yield connect


@pytest.fixture
def celery_worker(worker_process):
    """Return a function that starts `runjobs`. `celery` holds further Django settings."""

    def start(*arguments, celery=None, env=None, **options):
        env = {
            "DJANGO_SETTINGS_MODULE": "tests.celery.settings",
            "LEASEQUEUE_TEST_CELERY": json.dumps(celery or {}),
            **(env or {}),
        }
        return worker_process(*arguments, env=env, **options)

    return start
