"""Make OpenTelemetry spans of dispatches and runs, by its conventions for messaging.

It needs the extra "opentelemetry", so other modules reach it through `conf.tracer`, and only with
the setting TRACING. Arguments and results of jobs never go into a span.
"""

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from opentelemetry import context, propagate, trace
from opentelemetry.context import Context
from opentelemetry.trace import SpanKind, StatusCode

from django_leasequeue.conf import conf
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.loggers import PackageLogger, in_worker_thread
from django_leasequeue.outcomes import NAMES, Failed, Outcome, RetryLater, Snoozed
from django_leasequeue.tasks.job_spec import PreparedJob
from django_leasequeue.worker import output

logger = PackageLogger("django_leasequeue.tracing")
_tracer = trace.get_tracer("django_leasequeue")


def suppressed() -> AbstractContextManager[None]:
    """Return a block in which instrumented libraries, such as drivers, make no spans."""
    return _attached(context.set_value("suppress_instrumentation", True))


def flush(seconds: float) -> None:
    """Have the SDK export the spans that it still holds, and wait for at most `seconds`."""
    force_flush = getattr(trace.get_tracer_provider(), "force_flush", None)
    if force_flush is not None:
        output.flush(seconds)
        # The SDK's own timeout does not interrupt an export to a silent collector.
        thread = threading.Thread(
            target=force_flush, name="leasequeue-spans", daemon=True
        )
        thread.start()
        thread.join(seconds)


def dispatch(batch: list[PreparedJob], store: Callable[[], list[Any]]) -> list[Any]:
    """Call `store()` in a span, whose context each of the jobs gets into its row."""
    queue = _common(batch, "queue")
    attributes = _attributes("send", queue, _common(batch, "task"))
    if len(batch) > 1:
        attributes["messaging.batch.message_count"] = len(batch)
    with _send_span(f"send {queue}" if queue else "send", attributes) as span:
        headers: dict[str, str] = {}
        with _errors_logged():
            propagate.inject(headers)
        if headers:
            stored = {"headers": headers, "sent_at": time.time_ns() / 1e9}
            size = len(json.dumps(stored))
            for one in batch:
                one.trace_context = stored
                one.size += size
        try:
            done = store()
        except Exception as error:
            span.set_status(StatusCode.ERROR)
            span.set_attribute(
                "error.type", f"{type(error).__module__}.{type(error).__qualname__}"
            )
            raise
        if len(done) == 1:
            [(job, outcome)] = done
            span.set_attribute("messaging.message.id", str(job.pk))
            span.set_attribute("leasequeue.outcome", outcome.value)
        return done


@contextmanager
def _send_span(name: str, attributes: dict[str, Any]) -> Iterator[trace.Span]:
    """Run the block in a new span. It records no exception, which may quote arguments."""
    span: trace.Span = trace.INVALID_SPAN
    with _errors_logged():
        span = _tracer.start_span(name, kind=SpanKind.PRODUCER, attributes=attributes)
    try:
        with _attached(trace.set_span_in_context(span)):
            yield span
    finally:
        if in_worker_thread():
            # A schedule's tick, whose transaction must not wait for the exporter.
            output.end_span(_end_span, span, time.time_ns())
        else:
            _end_span(span, None)


def _end_span(span: trace.Span, at: int | None) -> None:
    with _errors_logged():
        span.end(at)


def start_run(job: ClaimedJob) -> "RunSpan | None":
    """Start the span of a run, and make it the current one; None if that fails."""
    with _errors_logged():
        return RunSpan(job)
    return None  # type: ignore[unreachable]


class RunSpan:
    """The span of one run.

    It is as long as the run, but is ended only once the outcome is stored or refused, which
    decides its status.
    """

    def __init__(self, job: ClaimedJob) -> None:
        self._job, self._began = job, time.time_ns()
        parent, sent_at = _read_context(job)
        sender = trace.get_current_span(parent).get_span_context()
        if max(self._began / 1e9 - sent_at, 0) >= conf.trace_link_after:
            parent = trace.set_span_in_context(trace.INVALID_SPAN, parent)
        self._span = _tracer.start_span(
            f"process {job.queue}",
            parent,
            SpanKind.CONSUMER,
            {
                **_attributes("process", job.queue, job.task),
                "messaging.message.id": str(job.id),
                "messaging.client.id": job.worker,
                "leasequeue.attempt": job.attempts + 1,
                "leasequeue.wait_seconds": job.waited or 0.0,
            },
            links=[trace.Link(sender)] if sender.is_valid else [],
            start_time=self._began,
        )
        if job.recoveries:
            self._span.add_event("recovered", {"leasequeue.recoveries": job.recoveries})
        self._context = trace.set_span_in_context(self._span, parent)
        self._token = context.attach(self._context)

    def leave(self) -> None:
        """Stop being the current span. Call it in the thread or coroutine of the run."""
        context.detach(self._token)

    def current(self) -> AbstractContextManager[None]:
        """Return a block whose spans are children of this one, for callbacks."""
        return _attached(self._context)

    def end(self, outcome: Outcome) -> None:
        """End the span of a run whose outcome is stored. Never waits."""
        events: dict[str, dict[str, Any]] = {}
        error_type = None
        if isinstance(outcome, Failed | RetryLater):
            # From the stored error, in which hidden arguments are redacted.
            error_type = outcome.error.get("exception_class", "_OTHER")
            events["exception"] = {
                "exception.type": error_type,
                "exception.message": outcome.error.get("message", ""),
                "exception.stacktrace": outcome.error.get("traceback", ""),
            }
        if isinstance(outcome, RetryLater | Snoozed):
            name = "retry" if isinstance(outcome, RetryLater) else "snooze"
            events[name] = {"leasequeue.delay_seconds": outcome.delay.total_seconds()}
        output.end_span(self._end, NAMES[type(outcome)], error_type, events)

    def lose(self, why: str) -> None:
        """End the span of a run whose outcome was refused. Never waits."""
        events = {"lease_lost": {"leasequeue.reason": why}}
        output.end_span(self._end, "lost", "lease_lost", events)

    def _end(
        self, outcome: str, error_type: str | None, events: dict[str, dict[str, Any]]
    ) -> None:
        at = self._began + int((self._job.seconds or 0) * 1e9)
        with _errors_logged():
            self._span.set_attribute("leasequeue.outcome", outcome)
            if error_type is not None:
                self._span.set_attribute("error.type", error_type)
                self._span.set_status(StatusCode.ERROR, error_type)
            for name, attributes in events.items():
                self._span.add_event(name, attributes, at)
            self._span.end(at)


def _read_context(job: ClaimedJob) -> tuple[Context, float]:
    """Return the context of a job's dispatch and its time; an empty one if the row has none."""
    try:
        stored = json.loads(job.trace_context or "")
        return propagate.extract(stored["headers"], Context()), float(stored["sent_at"])
    except (AttributeError, LookupError, TypeError, ValueError):
        return Context(), 0.0


def _attributes(operation: str, queue: str | None, task: str | None) -> dict[str, Any]:
    attributes = {
        "messaging.system": "leasequeue",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": queue,
        "leasequeue.task": task,
    }
    return {name: value for name, value in attributes.items() if value is not None}


def _common(batch: list[PreparedJob], column: str) -> str | None:
    """Return the value that all these jobs have in a column; None if they differ."""
    values = {one.values[column] for one in batch}
    return values.pop() if len(values) == 1 else None


@contextmanager
def _attached(current: Context) -> Iterator[None]:
    token = context.attach(current)
    try:
        yield
    finally:
        context.detach(token)


@contextmanager
def _errors_logged() -> Iterator[None]:
    """Log an error of the project's sampler, propagator or span processor, and go on."""
    try:
        yield
    except Exception:
        logger.exception("OpenTelemetry raised an error, so a trace is incomplete.")
