"""The system checks of the Celery bridge."""

from collections import Counter
from functools import partial

import pytest
from celery import Task, bootsteps, signals
from celery.app.defaults import DEFAULTS
from celery.schedules import crontab
from django.core.checks import run_checks
from django.core.management import CommandError, call_command
from django.db import connection
from kombu import Exchange, Queue
from kombu.common import Broadcast

from django_leasequeue.contrib.celery import beat, checks
from django_leasequeue.contrib.celery.checks import setting_names
from django_leasequeue.contrib.celery.checks.tasks import SENT_SIGNALS
from django_leasequeue.tasks import registry
from tests.celery import fresh_app
from tests.celery.fresh_app import load

app = fresh_app.app
ADD = "tests.celery.shop.tasks.add"


def check(*expected_ids):
    """Assert which messages the checks return, and return their texts and hints."""
    load()
    messages = checks.check_celery_app()
    assert [message.id[-4:] for message in messages] == list(expected_ids), messages
    assert all(one.is_serious() == (".E" in one.id) for one in messages)
    return "\n".join(f"{message.msg} {message.hint}" for message in messages)


def test_plain_project_gets_no_message():
    registry.autodiscover()
    assert run_checks(tags=["leasequeue"]) == []


def test_usual_settings_get_no_message(app):
    app.conf.update(
        accept_content=["json"],
        broker_connection_retry_on_startup=True,
        broker_transport_options={},
        redis_socket_keepalive=True,
        result_extended=True,
        task_acks_late=True,
        task_routes={"mail.*": "mail"},
        timezone="Europe/Paris",
        worker_concurrency=4,
        worker_hijack_root_logger=False,
        worker_prefetch_multiplier=1,
        beat_schedule={"sum": {"task": ADD, "schedule": crontab(0), "args": (1, 2)}},
    )
    check()


@pytest.mark.parametrize("path", [None, "tests.celery.nowhere.app", f"{__name__}.ADD"])
def test_e501_app_cannot_be_loaded(settings, path):
    settings.LEASEQUEUE = {"CELERY_APP": path} if path else {}
    assert [message.id for message in checks.check_celery_app()] == ["leasequeue.E501"]


def test_invalid_setting_is_reported_once(settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "CELERY_PRIORITY_ORDER": "sqs"}
    assert checks.check_celery_app() == []
    assert any("'sqs'" in message.msg for message in run_checks(tags=["leasequeue"]))


@pytest.mark.parametrize(
    ("name", "url", "scheme"),
    [
        ("broker_url", "redis://:secret@localhost", "redis"),
        ("broker_url", "leasequeue://;redis://:secret@localhost", "redis"),
        ("broker_write_url", ["sqs://:secret@"], "sqs"),
        ("broker_url", None, "amqp"),
    ],
)
def test_e502_other_broker(app, name, url, scheme):
    app.conf[name] = url
    text = check("E502")
    assert f"to {scheme}," in text and "secret" not in text
    app.conf.task_always_eager = True
    check()


def test_memory_broker_of_test_settings_is_accepted(app):
    app.conf.broker_url = "memory://"
    check()


def test_e503_rpc_backend(app):
    app.backend_cls = "rpc://"
    check("E503")


def test_each_setting_of_celery_is_in_one_list():
    counts = Counter(
        [
            *setting_names.HONOURED,
            *setting_names.CHECKED_SEPARATELY,
            *setting_names.WITHOUT_EFFECT,
            *setting_names.NOT_HONOURED,
            *(
                name
                for name in DEFAULTS
                if name.startswith(setting_names.RESULT_BACKEND_PREFIXES)
            ),
        ]
    )
    assert [name for name in DEFAULTS if counts[name] != 1] == []


def test_w504_each_setting_that_is_not_honoured(app):
    hints = setting_names.NOT_HONOURED | setting_names.NOT_HONOURED_BY_JOB_BACKEND
    load()
    for name in hints.keys() & DEFAULTS.keys():
        app.conf[name] = {"changed": 1}
        [message] = checks.check_celery_app()
        assert (message.id, message.hint) == ("leasequeue.W504", hints[name])
        assert f" {name} " in message.msg
        del app.conf.changes[name]


@pytest.mark.parametrize(
    ("name", "namespace"),
    [
        ("CELERYD_MAX_TASKS_PER_CHILD", None),
        ("CELERY_WORKER_MAX_TASKS_PER_CHILD", "CELERY"),
    ],
)
def test_w504_old_and_prefixed_names(app, name, namespace):
    app.config_from_object({name: 100}, namespace=namespace)
    assert "--max-jobs'. Use it with LEASEQUEUE['PRELOAD']" in check("W504")


def test_w504_setting_of_a_newer_celery(app, monkeypatch):
    monkeypatch.setitem(DEFAULTS, "task_colour", "red")
    check()
    app.conf.task_colour = "blue"
    assert "task_colour" in check("W504")


@pytest.mark.parametrize(
    "setting", [{"THREADS": 2}, {"ASYNC_TASKS": 2}, {"PREFETCH": True}]
)
def test_w505_worker_settings(app, settings, setting):
    settings.LEASEQUEUE = settings.LEASEQUEUE | setting
    assert next(iter(setting)) in check("W505")


def test_w506_separate_connection_on_sqlite(app, settings):
    settings.LEASEQUEUE = settings.LEASEQUEUE | {"CELERY_SEND_IN_TRANSACTION": False}
    check(*["W506"] * (connection.vendor == "sqlite"))


@pytest.mark.parametrize(
    "setting",
    [
        {"task_routes": {"mail.*": {"queue": "a,b"}}},
        {"task_routes": ([("mail.send", "a,b")],)},
        {"task_queues": [Queue("celery"), Queue("a,b")]},
    ],
)
def test_e507_queue_name(app, setting):
    app.conf.update(setting)
    assert "'a,b'" in check("E507")


def test_e508_broadcast_and_queue_options(app):
    app.conf.task_queues = [
        Queue(
            "celery",
            Exchange("news", "topic"),
            queue_arguments={"x-queue-type": "quorum"},
        ),
        Broadcast("everyone"),
        Queue("limited", max_length=5, queue_arguments={"x-dead-letter-exchange": "x"}),
        Queue("fresh", queue_arguments={"x-message-ttl": 1000}),
    ]
    text = check("E508", "W504", "E508")
    assert "TTL of the queue 'fresh'" in text
    assert "'everyone' is bound to a fanout" in text
    assert "max_length, x-dead-letter-exchange" in text


def test_w509_priority_out_of_range(app, settings):
    settings.LEASEQUEUE = settings.LEASEQUEUE | {"CELERY_PRIORITY_ORDER": "rabbitmq"}
    app.conf.task_routes = {"a": {"priority": 100}, "b": {"priority": -1}}
    app.conf.task_annotations = {ADD: {"priority": 255}}
    assert f"255 of the task {ADD!r}" in check("W509", "W509")


@pytest.mark.parametrize(
    "setting",
    [
        {"task_default_priority": 5},
        {"task_annotations": {ADD: {"priority": 5}}},
        {"task_queue_max_priority": 10},
        {"task_queues": [Queue("celery", queue_arguments={"x-max-priority": 10})]},
        {
            "beat_schedule": {
                "a": {"task": ADD, "schedule": 5, "options": {"priority": 1}}
            }
        },
    ],
)
def test_w510_priorities_without_an_order(app, settings, setting):
    app.conf.update(setting)
    check("W510")
    settings.LEASEQUEUE = settings.LEASEQUEUE | {"CELERY_PRIORITY_ORDER": "redis"}
    check()


def test_e511_task_attributes(app):
    class AwaitingTask(Task):
        def __call__(self):
            pass

    async def body():
        pass

    app.task(name="async", shared=False)(body)
    app.task(name="awaited", base=AwaitingTask, shared=False)(body)
    app.task(name="batch", Strategy="batches:strategy", shared=False)(start_up)
    text = check("E511", "E511")
    assert "'async' is an `async def`" in text and "'batch' has a Strategy" in text


def start_up(**kwargs):
    pass


@pytest.mark.parametrize(
    ("receiver", "retry"),
    [(start_up, False), (start_up, True), (partial(start_up), False)],
)
def test_w512_receiver_of_a_signal_that_is_not_sent(app, monkeypatch, receiver, retry):
    for signal in (signals.worker_init, signals.worker_ready):
        monkeypatch.setattr(signal, "receivers", [*signal.receivers])
        signal.connect(receiver, retry=retry)
    text = check("W512")
    assert f"worker_init is never sent, so nothing calls {__name__}.start_up." in text
    assert vars(signals).keys() > SENT_SIGNALS


def test_w513_bootstep(app):
    class Probe(bootsteps.Step):
        pass

    app.steps["worker"].add(Probe)
    assert f" {__name__}.Probe is never run" in check("W513")


@pytest.mark.parametrize(
    "entry",
    [
        {"task": ADD},
        {"schedule": 5},
        {"task": ADD, "schedule": "hourly"},
        {"task": ADD, "schedule": crontab([])},
        {"task": ADD, "schedule": 5, "arguments": []},
        {"task": ADD, "schedule": 5, "options": {"queue": "missing"}},
    ],
)
def test_e514_invalid_entry_does_not_stop_the_others(app, entry):
    app.conf.task_create_missing_queues = False
    app.conf.beat_schedule = {"bad": entry, "good": {"task": ADD, "schedule": 5}}
    assert "'bad'" in check("E514")
    assert [rule.name for rule in beat.get_schedules(app)[ADD]] == ["good"]


def test_w515_entry_of_an_unknown_task(app):
    app.conf.beat_schedule = {
        "converted": {"task": "tests.tasks.add", "schedule": 5},
        "misspelt": {"task": "shop.ad", "schedule": 5},
    }
    assert "'shop.ad'" in check("W515")


def test_w516_rounded_interval(app):
    app.conf.beat_schedule = {"often": {"task": ADD, "schedule": 0.25}}
    assert "every 1 s instead of every 0.25 s" in check("W516")


def test_e517_other_scheduler(app):
    app.conf.beat_scheduler = "celery.beat.PersistentScheduler"
    check()
    app.conf.beat_scheduler = "redbeat.RedBeatScheduler"
    check("E517")


def test_import_command_needs_django_celery_beat():
    with pytest.raises(CommandError, match="Add 'django_celery_beat'"):
        call_command("importcelerybeat")


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_invalid_leasequeue_option_fails_the_check(celery_worker):
    annotations = {ADD: {"leasequeue": {"dedupe": "x"}}}
    process = celery_worker(
        command="check", celery={"CELERY_TASK_ANNOTATIONS": annotations}
    )
    assert process.wait() == 1
    assert "E201" in process.output and f"of the task {ADD!r}" in process.output
