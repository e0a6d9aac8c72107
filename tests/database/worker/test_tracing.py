"""Tests for the spans of dispatches and runs, using OpenTelemetry's in-memory exporter."""

import sys
import threading
from contextlib import suppress

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.http import HttpResponse
from django.urls import path
from opentelemetry.instrumentation.django import DjangoInstrumentor
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind

from django_leasequeue.backoff import Fixed
from django_leasequeue.conf import conf
from django_leasequeue.models import Job
from django_leasequeue.worker import tracing
from tests import tasks
from tests.support.databases.drivers import skip_with_psycopg2
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import temporary_task

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]


def order(request):
    tasks.record_effect.dispatch("x")
    tasks.record_effect_atomically.dispatch("y")
    return HttpResponse()


urlpatterns = [path("order/", order)]


@pytest.fixture
def provider(settings, monkeypatch):
    settings.LEASEQUEUE = {"TRACING": True, "BACKOFF": Fixed(0)}
    tracer_provider = TracerProvider(shutdown_on_exit=False)
    # The global provider can be set only once in a process.
    monkeypatch.setattr(tracing, "_tracer", tracer_provider.get_tracer("test"))
    return tracer_provider


@pytest.fixture
def spans(provider):
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return lambda name="": [
        item for item in exporter.get_finished_spans() if item.name.startswith(name)
    ]


def drain():
    with suppress(CommandError):
        call_command("runjobs", "--in-process", "--drain", "--threads=1", verbosity=0)


@pytest.mark.urls(__name__)
@skip_with_psycopg2
def test_one_trace_from_the_request_to_the_task(provider, spans, client, settings):
    from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor

    settings.MIDDLEWARE = []
    instrumentors = DjangoInstrumentor(), PsycopgInstrumentor()
    connection.close()
    for item in instrumentors:
        item.instrument(tracer_provider=provider)
    try:
        client.get("/order/")
        drain()
    finally:
        for item in instrumentors:
            item.uninstrument()
        connection.close()
    assert [item.name for item in spans() if item.parent is None] == ["GET order/"]
    assert len({item.context.trace_id for item in spans()}) == 1
    assert len(spans("process")) == 2
    if connection.vendor == "postgresql":
        parents = {item.parent.span_id for item in spans("INSERT")}
        assert {item.context.span_id for item in spans("process")} <= parents
        assert not spans("UPDATE")


def test_each_job_of_a_batch_is_a_child_of_the_dispatch(spans):
    Job.objects.dispatch_many([tasks.add.spec(1, 2)] * 3)
    drain()
    [send] = spans("send default")
    assert send.kind is SpanKind.PRODUCER
    assert send.attributes["messaging.batch.message_count"] == 3
    for job, span in zip(
        Job.objects.order_by("pk"), spans("process default"), strict=True
    ):
        assert span.parent.span_id == send.context.span_id
        assert span.kind is SpanKind.CONSUMER
        assert span.status.is_ok
        assert span.attributes["messaging.message.id"] == str(job.pk)
        assert span.attributes["leasequeue.task"] == job.task
        assert (span.end_time - span.start_time) / 1e9 == pytest.approx(
            job.run_seconds, abs=1e-5
        )


def test_after_a_long_wait_the_run_is_only_linked(spans, settings):
    settings.LEASEQUEUE = {"TRACING": True, "TRACE_LINK_AFTER": 0}
    tasks.add.dispatch(1, 2)
    drain()
    send, run = spans()
    assert run.parent is None
    assert [link.context.span_id for link in run.links] == [send.context.span_id]


def connect(password):
    raise ValueError(f"{password} was refused")


def test_retry_and_failure_events_are_redacted(spans):
    with temporary_task(connect, max_attempts=2, redact=["password"]) as task:
        task.dispatch("hunter2")
        drain()
    runs = spans("process")
    assert [[event.name for event in item.events] for item in runs] == [
        ["exception", "retry"],
        ["exception"],
    ]
    assert [item.attributes["leasequeue.attempt"] for item in runs] == [1, 2]
    assert not any(item.status.is_ok or "hunter2" in item.to_json() for item in runs)


def delete_all_jobs():
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM leasequeue_job")


def test_a_lost_lease(spans):
    with temporary_task(delete_all_jobs) as task:
        task.dispatch()
        drain()
    [run] = spans("process")
    assert [event.name for event in run.events] == ["lease_lost"]
    assert not run.status.is_ok


async def inner(_=None):
    tracing._tracer.start_span("inner").end()


def test_a_coroutine_and_its_callback_are_in_the_span(spans):
    with temporary_task(inner, on_success=inner) as task:
        task.dispatch()
        drain()
    [run] = spans("process")
    assert [item.parent.span_id for item in spans("inner")] == [run.context.span_id] * 2


@pytest.mark.parametrize("stored", [None, {"headers": 7}])
def test_a_row_without_a_usable_context_starts_a_trace(spans, stored):
    tasks.add.dispatch(1, 2)
    Job.objects.update(trace_context=stored)
    drain()
    assert [item.parent for item in spans("process")] == [None]


@pytest.mark.parametrize("method", ["on_start", "on_end"])
def test_broken_span_processor_does_not_fail_the_job(provider, method):
    broken = SpanProcessor()
    setattr(broken, method, None)
    provider.add_span_processor(broken)
    tasks.add.dispatch(1, 2)
    drain()
    assert Job.objects.get().result == 3


def test_unresponsive_collector_does_not_block_flush(provider, monkeypatch):
    answered, exports = threading.Event(), []
    provider.force_flush = lambda: exports.append(answered.wait(DEADLINE))
    monkeypatch.setattr(tracing.trace, "get_tracer_provider", lambda: provider)
    tracing.flush_spans(0.01)
    assert not exports
    answered.set()
    eventually(lambda: exports)


def test_no_spans_when_tracing_is_disabled(spans, settings):
    settings.LEASEQUEUE = {}
    tasks.add.dispatch(1, 2)
    drain()
    assert not spans()
    assert "headers" not in Job.objects.get().trace_context


def test_tracing_without_opentelemetry_is_a_settings_error(settings, monkeypatch):
    monkeypatch.setitem(sys.modules, "opentelemetry.trace", None)
    settings.LEASEQUEUE = {"TRACING": True}
    [problem] = conf.get_errors()
    assert "django-leasequeue[opentelemetry]" in problem.hint
