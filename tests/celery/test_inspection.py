"""Status pages and health checks: ping(), inspect(), queue lengths and `celery status`."""

import asyncio
import json
import socket
import subprocess
import sys
import tomllib
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from celery import Celery
from celery.worker.request import Request
from kombu import Queue

from django_leasequeue.contrib.celery import inspection, transport
from django_leasequeue.contrib.celery.messages import JobFields, TaskMessage
from django_leasequeue.models import Job, Worker
from tests.celery.helpers import get_job, run_all
from tests.celery.shop import worker_tasks
from tests.celery.shop.tasks import add
from tests.support.helpers import DEADLINE, eventually, worker_environment
from tests.support.processes import ROOT

pytestmark = [
    pytest.mark.server,
    pytest.mark.spread,
    pytest.mark.django_db(databases=["default", "other"]),
]
committed = pytest.mark.django_db(transaction=True, databases=["default", "other"])
PONG = {"ok": "pong"}


def create_worker(host, pid=1, **fields):
    now = datetime.now(UTC)
    fields = {"queues": ["*"], "started_at": now, "last_seen_at": now, **fields}
    Worker.objects.create(name=f"{host}:{pid}", host=host, pid=pid, **fields)


def mark_running(result, worker):
    now = datetime.now(UTC)
    Job.objects.filter(pk=get_job(result).pk).update(
        status="running",
        worker=worker,
        processing_token=result.id,
        processing_until=now,
        last_attempted_at=now,
    )


def test_silent_and_stalled_workers_do_not_answer(app):
    now = datetime.now(UTC)
    create_worker("silent", last_seen_at=now - timedelta(minutes=2))
    create_worker("stalled", last_seen_at=now, stalled_at=now)
    assert app.control.ping(timeout=None) == []
    for command in inspection.COMMANDS:
        assert getattr(app.control.inspect(timeout=None), command)() is None
    assert not transport._replies


@pytest.mark.parametrize(
    ("options", "hosts"),
    [
        ({}, "ab"),
        ({"limit": 1}, "a"),
        ({"destination": ["celery@b", "celery@c"]}, "b"),
        ({"pattern": "*@b", "matcher": "glob"}, "b"),
    ],
)
def test_each_addressed_host_answers_once(app, options, hosts):
    for pid, host in enumerate("aab"):
        create_worker(host, pid)
    calls = []
    replies = app.control.ping(timeout=None, callback=calls.append, **options)
    assert replies == calls == [{f"celery@{host}": PONG} for host in hosts]


@pytest.mark.parametrize(
    "options",
    [
        {"control_exchange": "second"},
        {"task_serializer": "pickle", "accept_content": ["pickle"]},
    ],
)
def test_control_commands_work_with_the_settings_of_any_app(app, options):
    create_worker("a")
    result = add.delay(1, 2)
    with Celery(broker="leasequeue://", set_as_current=False) as second:
        second.conf.update(options)
        assert second.control.ping() == [{"celery@a": PONG}]
        second.control.revoke(result.id)
    assert get_job(result).status == "cancelled"


def test_active_task_has_the_keys_of_celery(app):
    create_worker("a", 7)
    create_worker("b")
    result = add.apply_async((1,), {"y": 2}, kwargsrepr="private")
    mark_running(result, "a:7")
    inspect = app.control.inspect()
    message = TaskMessage.from_job(
        app, add.name, result.id, JobFields([1], {"y": "[hidden]"}, {})
    )
    message.properties["priority"] = 0
    request = Request(
        message.to_received("celery"), app=app, hostname="celery@a", decoded=True
    )
    started = {
        "time_start": get_job(result).last_attempted_at.timestamp(),
        "acknowledged": True,
        "worker_pid": 7,
    }
    assert inspect.active() == {"celery@a": [request.info() | started], "celery@b": []}
    [safe] = inspect.active(safe=True)["celery@a"]
    assert (safe["args"], safe["kwargs"]) == ("(1,)", "private")
    assert inspect.reserved() == {"celery@a": [], "celery@b": []}


@pytest.mark.parametrize("user", ["ann", b"ann"])
def test_redacted_arguments_stay_hidden(app, celery_task, user):
    @celery_task(leasequeue={"redact": ["password"]})
    def log_in(user, password):
        pass

    create_worker("a")
    mark_running(log_in.delay(user, "hunter22"), "a:1")
    log_in.apply_async((user,), {"password": "hunter22"}, countdown=600)
    inspect = app.control.inspect()
    for text in map(str, [inspect.active(), inspect.active(True), inspect.scheduled()]):
        assert "ann" in text
        assert "hunter22" not in text
        assert "__celery_body__" not in text


def test_delayed_task_is_listed_by_one_node_of_its_queue(app, monkeypatch):
    create_worker("a", exclude=["celery"])
    create_worker("b")
    create_worker("c")
    add.delay(1, 2)
    eta = datetime(2100, 1, 1, tzinfo=UTC)
    results = [add.apply_async((1, 2), eta=eta + timedelta(days)) for days in range(3)]
    monkeypatch.setattr(inspection, "_MAX_SCHEDULED", 2)
    a, b, c = app.control.inspect().scheduled().values()
    assert (a, len(b), c) == ([], 2, [])
    assert (b[0]["eta"], b[0]["request"]["id"]) == (eta.isoformat(), results[0].id)
    assert app.control.inspect(["celery@c"]).scheduled() == {"celery@c": []}


def test_active_queues_have_real_names(app, configure):
    configure(
        task_queues=[Queue("celery"), Queue("bulk")],
        task_routes={"x.*": {"queue": "mail"}},
    )
    create_worker("a", exclude=["bulk"])
    create_worker("b", queues=["video"])
    replies = app.control.inspect().active_queues().values()
    names = [[queue["name"] for queue in queues] for queues in replies]
    assert names == [["celery", "mail"], ["video"]]
    assert "video" not in app.amqp.queues


def test_registered_and_stats_cover_all_processes_of_a_host(app):
    create_worker("a", 1, tasks=[add.name, "celery.map"], threads=3)
    create_worker("a", 2, tasks=["newer"], started_at=datetime.now(UTC) - timedelta(1))
    inspect = app.control.inspect()
    names = ["newer", f"{add.name} [max_retries=3]"]
    assert inspect.registered("max_retries") == {"celery@a": names}
    stats = inspect.stats()["celery@a"]
    assert (stats["pool"]["max-concurrency"], stats["pool"]["processes"]) == (4, [2, 1])
    assert stats["total"] == stats["rusage"] == {}
    assert stats["uptime"] >= 24 * 3600


def test_every_declaration_counts_the_pending_jobs(app):
    add.delay(1, 2)
    run_all()
    for options in [{}, {"countdown": 600}, {"queue": "other"}]:
        add.apply_async((1, 2), **options)
    with app.connection() as connection:
        channel = connection.default_channel
        for reply in [
            channel.queue_declare("celery", passive=True),
            channel.queue_declare("celery", durable=True),
            Queue("celery")(channel).queue_declare(),
        ]:
            assert json.dumps([*reply, reply.message_count]) == '["celery", 2, 0, 2]'
        with connection.SimpleQueue("celery") as queue:
            assert queue.qsize() == 2


def test_send_and_ping_count_nothing(app, configure):
    configure()
    with mock.patch.object(transport, "_count_pending_jobs") as count:
        add.delay(1, 2)
        app.control.ping()
    assert not count.called


@committed
def test_async_code_can_inspect(app):
    async def view():
        with app.connection() as connection:
            length = connection.channel().queue_declare("celery").message_count
        return app.control.inspect().active(), length

    create_worker("a")
    assert asyncio.run(view()) == ({"celery@a": []}, 0)


@pytest.fixture
def run_celery(tmp_path):
    """Return a function that runs `celery` with the entry point of pyproject.toml."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    [(name, value)] = project["entry-points"]["celery.commands"].items()
    folder = tmp_path / "plugin-1.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text("Name: plugin\nVersion: 1\n")
    (folder / "entry_points.txt").write_text(f"[celery.commands]\n{name} = {value}\n")

    def run(*arguments, settings="tests.celery.settings"):
        env = {"DJANGO_SETTINGS_MODULE": settings, "PYTHONPATH": str(tmp_path)}
        process = subprocess.run(
            [sys.executable, "-m", "celery", *arguments],
            cwd=ROOT,
            env=worker_environment() | env,
            capture_output=True,
            text=True,
            timeout=DEADLINE,
        )
        return process.returncode, process.stdout + process.stderr

    return run


@committed
def test_celery_program_reports_a_real_worker(
    app, run_celery, celery_worker, announcement
):
    name, option = f"celery@{socket.gethostname()}", "--app=tests.celery.shop.celery"
    result = worker_tasks.wait.delay(announcement.path, "a")
    worker = celery_worker("--processes=1", "--drain", celery=worker_tasks.SETTINGS)
    pid = int(announcement.wait().split()[0])
    eventually(app.control.ping)
    [task] = app.control.inspect().active()[name]
    assert (task["id"], task["worker_pid"]) == (result.id, pid)
    code, output = run_celery(option, "inspect", "ping", "-d", name)
    assert (code, "pong" in output) == (0, True), output

    announcement.release()
    worker.wait()
    code, output = run_celery(option, "status")
    assert (code, "No nodes replied" in output) == (69, True), output


@pytest.mark.slow
@committed
def test_celery_program_reads_a_result(run_celery):
    result = add.delay(1, 2)
    run_all()
    assert run_celery("--app=tests.celery.shop.celery", "result", result.id) == (
        0,
        "3\n",
    )


@pytest.mark.slow
def test_celery_program_needs_no_django_for_another_broker(run_celery):
    code, output = run_celery("--broker=memory://", "status", "-t0.01", settings="")
    assert (code, "No nodes replied" in output) == (69, True), output
