"""The kombu transport behind the broker URL `leasequeue://`. It delivers no tasks."""

from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Any, NoReturn

from amqp.protocol import queue_declare_ok_t
from django.core.exceptions import ImproperlyConfigured
from kombu import serialization
from kombu.transport import virtual

from django_leasequeue.contrib.celery import control, inspection, sending
from django_leasequeue.contrib.celery.conf import get_app
from django_leasequeue.contrib.celery.database import allow_async_callers, get_jobs
from django_leasequeue.contrib.celery.messages import TaskMessage

# The replies to control commands, by the name of the caller's reply queue. kombu sends a
# command on one connection, and collects the replies on another.
_replies: dict[str, list[dict[str, Any]]] = {}


class Channel(virtual.Channel):
    """Turns Celery's task messages into jobs, and carries out its control commands."""

    _has_declared_queues = False

    @property
    def client(self) -> NoReturn:
        """Raise AttributeError for code that expects the channel of a Redis broker."""
        raise AttributeError(
            "leasequeue:// has no Redis client. For the length of a queue, use "
            "channel.queue_declare(name, passive=True).message_count."
        )

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, **kwargs: Any
    ) -> None:
        app = get_app()
        if "task" in message["headers"]:
            for queue in self._route(exchange, routing_key):
                sending.send(TaskMessage.from_published(app, message), queue)
        elif (exchange or "").endswith(".pidbox"):
            # This process has just serialized the command, so even a pickle is safe.
            kind = message["content-type"]
            command: Any = serialization.loads(
                message["body"], kind, message["content-encoding"], accept=[kind]
            )
            if command["method"] in inspection.COMMANDS:
                replies = inspection.get_replies(command)
            else:
                control.run_command(command["method"], command["arguments"])
                replies = [{"leasequeue": {"ok": "done"}}]
            if address := command.get("reply_to"):
                _replies["{routing_key}.{exchange}".format_map(address)] = replies
        # Monitoring events are dropped, and a system check reports them.
        elif exchange != app.conf.event_exchange:
            raise ImproperlyConfigured(
                "leasequeue:// only carries Celery tasks with task_protocol = 2. Send "
                "other messages through a connection to another broker."
            )

    def _route(self, exchange: str, routing_key: str) -> list[str]:
        """Return the queues that a direct or topic exchange delivers a message to."""
        if not exchange:
            return [routing_key]
        if not self._has_declared_queues:
            # With a real broker, the workers declare these bindings.
            for queue in get_app().amqp.queues.values():
                queue(self).declare()
            self._has_declared_queues = True
        if self.typeof(exchange).type == "fanout":
            raise ImproperlyConfigured(
                f"leasequeue:// can't broadcast to the fanout exchange {exchange!r}, "
                "because one worker runs each job. Send the task to an ordinary queue."
            )
        if queues := self._lookup(exchange, routing_key):
            return sorted(map(str, queues))
        raise ImproperlyConfigured(
            f"No queue is bound to the exchange {exchange!r} with the routing key "
            f"{routing_key!r}. Add one to task_queues, or pass queue=."
        )

    def queue_declare(
        self, queue: str | None = None, passive: bool = False, **kwargs: Any
    ) -> Any:
        # Before a send, kombu's Queue declares itself in this way, and ignores the answer.
        if "nowait" in kwargs and not passive:
            return _LazyDeclaration(queue)
        return queue_declare_ok_t(queue, _count_pending_jobs(queue), 0)

    def queue_purge(self, queue: str, **kwargs: Any) -> int:
        return control.purge(queue)

    def basic_consume(
        self,
        queue: str,
        no_ack: bool = False,
        callback: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        if queue not in _replies:
            self.basic_get(queue)
        self.connection.deliveries = [
            partial(callback, self._build_reply(reply)) for reply in _replies.pop(queue)
        ]

    def _build_reply(self, reply: dict[str, Any]) -> Any:
        # kombu passes raw data on unchanged, whichever serializers the app accepts.
        properties = {"delivery_tag": None}
        return self.prepare_message(
            reply, 0, "application/data", "binary", {}, properties
        )

    def after_reply_message_received(self, queue: str) -> None:
        routing_key, _, exchange = queue.partition(".")
        self.queue_unbind(queue, exchange, routing_key)

    def basic_get(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ImproperlyConfigured(
            "Nothing can consume from leasequeue://. Run `manage.py runjobs` instead of "
            "`celery worker` and `celery beat`, and `manage.py jobs` to inspect it."
        )


class _LazyDeclaration:
    """An answer of queue_declare() that counts the jobs only if the caller reads it."""

    consumer_count = 0

    def __init__(self, queue: str | None) -> None:
        self.queue = queue

    @cached_property
    def message_count(self) -> int:
        return _count_pending_jobs(self.queue)

    def __getitem__(self, index: int) -> Any:
        return (self.queue, self.message_count, self.consumer_count)[index]


@allow_async_callers
def _count_pending_jobs(queue: str | None) -> int:
    return get_jobs().filter(queue=queue, status="pending").count()


class Transport(virtual.Transport):
    """The transport that kombu creates for `leasequeue://`."""

    Channel = Channel
    driver_type = driver_name = "leasequeue"
    deliveries: Sequence[Callable[[], None]] = ()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver the next reply. After the last one, time out without waiting."""
        if not self.deliveries:
            raise TimeoutError
        deliver, *self.deliveries = self.deliveries
        deliver()

    @property
    def default_connection_params(self) -> dict[str, Any]:
        # With a default host, kombu would log a warning that the URL has none.
        return {}
