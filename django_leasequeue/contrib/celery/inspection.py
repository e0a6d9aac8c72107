"""Answer Celery's ping() and inspect() from the rows of workers and jobs.

The live worker processes of a host form one node, with Celery's default name.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from celery import Celery
from celery.app.routes import MapRoute
from celery.utils.nodenames import NODENAME_DEFAULT, nodename
from celery.utils.saferepr import saferepr
from celery.worker.control import registered
from kombu.connection import Connection
from kombu.matcher import match

from django_leasequeue.contrib.celery import beat
from django_leasequeue.contrib.celery.conf import get_app
from django_leasequeue.contrib.celery.database import allow_async_callers, get_jobs
from django_leasequeue.contrib.celery.messages import (
    BODY_KEYWORD,
    JobFields,
    TaskMessage,
    get_task_id,
)
from django_leasequeue.contrib.celery.redaction import has_hidden_arguments
from django_leasequeue.contrib.celery.registration import TASK_MODULE
from django_leasequeue.extensions import find_delayed_jobs, get_redacted_arguments
from django_leasequeue.models import Job, Worker

_MAX_SCHEDULED = 1000
# The priority of a delayed task in the timer of Celery's worker.
_TIMER_PRIORITY = 6


class Node:
    """The live worker processes of one host, oldest first."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.workers: list[Worker] = []
        self.delayed_jobs: list[Job] = []

    def serves(self, queue: str) -> bool:
        """Return whether one of the processes takes jobs from this queue."""
        return any(
            queue not in worker.exclude and {queue, "*"}.intersection(worker.queues)
            for worker in self.workers
        )


@allow_async_callers
def get_replies(command: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the reply of each node that a command in COMMANDS is addressed to."""
    nodes: dict[str, Node] = {}
    workers = Worker.objects.using(get_jobs().db).live().order_by()
    for worker in sorted(workers, key=lambda row: (row.host, row.started_at)):
        name = nodename(NODENAME_DEFAULT, worker.host)
        nodes.setdefault(name, Node(name)).workers.append(worker)
    if command["method"] == "scheduled":
        # No worker holds a delayed job, so the first node that could run the job lists it.
        for job in find_delayed_jobs(_MAX_SCHEDULED):
            for node in nodes.values():
                if node.serves(job.queue):
                    node.delayed_jobs.append(job)
                    break
    answer = COMMANDS[command["method"]]
    return [
        {name: answer(node, command["arguments"])}
        for name, node in nodes.items()
        if _is_addressed(name, command)
    ]


def _is_addressed(name: str, command: dict[str, Any]) -> bool:
    if command["destination"]:
        return name in command["destination"]
    # match() is annotated with bytes, but takes strings too.
    return not command["pattern"] or match(name, command["pattern"], command["matcher"])  # pyright: ignore[reportArgumentType]


def _describe(job: Job, node: Node, *, safe: bool = False) -> dict[str, Any]:
    """Return a job in the form of Celery's Request.info(), as if it hadn't started."""
    # Without the arguments, no pickle is loaded.
    message = TaskMessage.from_job(get_app(), job.task, "", JobFields([], {}, job.meta))
    args, kwargs = get_redacted_arguments(job)
    headers = {} if has_hidden_arguments(job) else message.headers
    kwargs.pop(BODY_KEYWORD, None)
    return {
        "id": get_task_id(job.group),
        "name": message.headers["shadow"] or job.task,
        "args": headers.get("argsrepr", saferepr(args)) if safe else args,
        "kwargs": headers.get("kwargsrepr", saferepr(kwargs)) if safe else kwargs,
        "type": job.task,
        "hostname": node.name,
        "time_start": None,
        "acknowledged": False,
        "delivery_info": {
            "exchange": "",
            "routing_key": job.queue,
            "priority": abs(job.priority),
            "redelivered": bool(job.redelivered),
        },
        "worker_pid": None,
    }


def _get_active(node: Node, options: dict[str, Any]) -> list[dict[str, Any]]:
    pids = {worker.name: worker.pid for worker in node.workers}
    tasks = _get_tasks()
    return [
        {
            **_describe(job, node, safe=bool(options.get("safe"))),
            "time_start": (job.last_attempted_at or job.run_at).timestamp(),
            "acknowledged": not getattr(tasks.get(job.task), "acks_late", True),
            "worker_pid": pids[job.worker],
        }
        for job in get_jobs().running().filter(worker__in=pids).order_by()
        if get_task_id(job.group)
    ]


def _get_scheduled(node: Node, options: dict[str, Any]) -> list[dict[str, Any]]:
    return [
        {
            "eta": job.due_at.isoformat(),
            "priority": _TIMER_PRIORITY,
            "request": _describe(job, node),
        }
        for job in node.delayed_jobs
        if get_task_id(job.group)
    ]


def _get_tasks() -> Any:
    """Return Celery's task registry, with the tasks that only a worker would import."""
    import_module(TASK_MODULE)
    return get_app().tasks


def _get_registered(node: Node, options: dict[str, Any]) -> list[str]:
    known = _get_tasks()
    tasks = {
        name: known.get(name) or SimpleNamespace(name=name)
        for worker in node.workers
        for name in worker.tasks
        if not name.startswith("leasequeue_celery.")
    }
    return registered(SimpleNamespace(app=SimpleNamespace(tasks=tasks)), **options)


def _get_active_queues(node: Node, options: dict[str, Any]) -> list[dict[str, Any]]:
    import_module(TASK_MODULE)
    queues = get_app().amqp.queues
    names = set(queues).union(*(worker.queues for worker in node.workers))
    for _, route in iter_send_options(get_app()):
        if queue := route.get("queue"):
            names.add(getattr(queue, "name", queue))
    return [
        (queues.get(name) or queues.new_missing(name)).as_dict(recurse=True)
        for name in sorted(filter(node.serves, names - {"*"}))
    ]


def _get_stats(node: Node, options: dict[str, Any]) -> dict[str, Any]:
    app, oldest = get_app(), node.workers[0]
    concurrency = sum(worker.threads or 1 for worker in node.workers)
    return {
        # Workers record neither, and the rows of finished jobs may have been deleted.
        "total": {},
        "rusage": {},
        "pid": oldest.pid,
        "clock": str(app.clock),
        "uptime": round((datetime.now(UTC) - oldest.started_at).total_seconds()),
        "pool": {
            "implementation": "runjobs",
            "max-concurrency": concurrency,
            "processes": [worker.pid for worker in node.workers],
            "timeouts": [
                app.conf.task_soft_time_limit or 0,
                app.conf.task_time_limit or 0,
            ],
        },
        "broker": Connection("leasequeue://").info(),
        "prefetch_count": concurrency,
    }


COMMANDS: dict[str, Callable[[Node, dict[str, Any]], Any]] = {
    "ping": lambda node, options: {"ok": "pong"},
    "active": _get_active,
    # A job's row doesn't show whether the job was only prefetched.
    "reserved": lambda node, options: [],
    "scheduled": _get_scheduled,
    "registered": _get_registered,
    "active_queues": _get_active_queues,
    "stats": _get_stats,
}


def iter_send_options(app: Celery) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield each place that sets options of apply_async(), and these options."""
    default_priority = app.conf.task_default_priority
    yield "task_default_priority", {"priority": default_priority}
    for name, task in sorted(app.tasks.items()):
        priority = None if task.priority == default_priority else task.priority
        queue = getattr(task, "queue", None)
        yield f"the task {name!r}", {"queue": queue, "priority": priority}
    for router in app.amqp.routes:
        if isinstance(router, MapRoute):
            for route in [*router.map.values(), *router.patterns.values()]:
                options = route if isinstance(route, Mapping) else {"queue": route}
                yield "task_routes", options
    for name, definition in app.conf.beat_schedule.items():
        # check_entries() reports an invalid entry.
        with suppress(Exception):
            entry = beat.make_entry(app, name, definition)
            yield f"the beat entry {name!r}", entry.options
