"""This package's features on a Celery task: rates, dedup, concurrency, redact and reports."""

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from io import StringIO
from uuid import uuid4

import pytest
from celery import chord, signature
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.urls import reverse
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from django_leasequeue import Concurrency, Dedup, Discard, Rate, Retry, Share
from django_leasequeue.contrib.celery import registration
from django_leasequeue.models import Job, LimitKey
from django_leasequeue.tasks import registry
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker import tracing
from tests.celery.helpers import get_job, get_statuses, run_all
from tests.celery.shop.tasks import add, echo, fail, retry_until, total
from tests.support.job_rows import claim, temporary_task

pytestmark = pytest.mark.django_db
HOUR = 3600


def synchronise(tenant_id, page=1):
    return page


def claim_all():
    """Start every job that its limits allow, and return the jobs' arguments."""
    return [Job.objects.get(pk=job.id).args for job in claim()]


def call(*arguments):
    call_command(*map(str, arguments), stdout=(output := StringIO()))
    return output.getvalue()


# rate_limit


def test_rate_limit_spaces_the_starts(celery_task):
    limited = celery_task(rate_limit="2/h")(synchronise)
    for tenant_id in range(3):
        limited.delay(tenant_id)

    assert len(run_jobs(through=0.4 * HOUR)) == 1
    assert len(run_jobs(through=1.2 * HOUR)) == 2


@pytest.mark.parametrize(
    ("settings_", "runs"),
    [
        ({"task_default_rate_limit": "1/h"}, 1),
        ({"task_annotations": {"*": {"rate_limit": "1/h"}}}, 1),
        ({"task_default_rate_limit": "1/h", "worker_disable_rate_limits": True}, 2),
    ],
    ids=["default", "annotation", "disabled"],
)
def test_rate_limit_in_the_settings(configure, celery_task, settings_, runs):
    configure(**settings_)
    limited = celery_task(synchronise)
    limited.delay(1), limited.delay(2)
    assert len(run_jobs()) == runs


def test_rate_of_a_send_does_not_lift_the_rate_limit(celery_task):
    limited = celery_task(rate_limit="1/h")(synchronise)
    limited.delay(1)
    limited.apply_async((2,), leasequeue={"rate": Rate("api", 100, per=1)})
    assert len(run_jobs()) == 1


# dedup, concurrency and rate


def test_duplicate_is_skipped_and_shares_the_result(celery_task):
    options = {"dedup": lambda tenant_id, page=1: f"sync:{tenant_id}"}
    task = celery_task(leasequeue=options)(synchronise)
    results = [task.delay(7), task.delay(tenant_id=7, page=2), task.delay(8, 3)]

    assert run_all() == ["succeeded"] * 2
    assert [result.get() for result in results] == [1, 1, 3]


def test_duplicate_follows_a_retry_that_is_a_new_job(celery_task):
    @celery_task(bind=True, leasequeue={"dedup": "sync"})
    def fetch(self, page):
        if page == 1:
            raise self.retry(args=[2])
        return page

    results = [fetch.delay(1), fetch.delay(1)]
    assert run_all() == ["cancelled", "succeeded"]
    assert [(result.state, result.result) for result in results] == [("SUCCESS", 2)] * 2


def test_dedup_function_gets_the_real_arguments_of_a_pickle(configure, celery_task):
    configure(accept_content=["pickle", "json"])
    options = {"dedup": lambda tenant: f"sync:{tenant['id']}"}
    task = celery_task(leasequeue=options, serializer="pickle")(synchronise)
    task.delay({"id": 7, "name": "a"}), task.delay({"id": 7}), task.delay({"id": 8})
    assert Job.objects.count() == 2


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_limit_functions_get_the_real_arguments(configure, celery_task, serializer):
    configure(accept_content=["pickle", "json"])
    plans = {7: 2}
    options = {
        "concurrency": lambda tenant: f"sync:{tenant['id']}",
        "rate": lambda tenant: plans[tenant["id"]] and Rate("api", plans[7], per=60),
    }
    celery_task(
        name="sync{}", leasequeue=options, serializer=serializer, rate_limit="1/h"
    )(synchronise).delay({"id": 7})
    fixed = [{"key": "sync:7", "limit": 1}, {"key": "sync{}", "limit": 1, "per": HOUR}]
    assert Job.objects.get().limits == [*fixed, {"key": "api", "limit": 2, "per": 60}]
    plans[7] = None
    Job.objects.all().change(limits="reset")
    assert Job.objects.get().limits == fixed


def test_replacing_send_keeps_the_identity_of_the_job():
    options = {"dedup": Dedup("once", replace=True)}
    first = echo.apply_async((1,), leasequeue=options)
    identity = Job.objects.values("group", "meta").get()
    second = echo.apply_async((2,), leasequeue=options, headers={"a": 1})
    assert Job.objects.values("group", "meta").get() == identity
    run_all()
    assert first.get() == second.get() == 2


def test_replacing_send_from_a_hook_causes_no_warning(celery_task):
    options = {"leasequeue": {"dedup": Dedup("a", replace=True)}, "countdown": HOUR}
    holder = echo.apply_async((1,), **options)

    def on_success(*args):
        echo.apply_async((2,), **options)

    celery_task(on_success=on_success)(synchronise).delay(1)
    run_jobs()
    assert get_job(holder).args == [2]


@pytest.mark.parametrize("option", ["concurrency", "dedup"])
def test_placeholder_in_a_send_is_refused(option):
    with pytest.raises(ValueError, match="not filled in"):
        echo.apply_async((1,), leasequeue={option: "k:{value}"})
    assert not Job.objects.exists()


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize(
    "value, equal, other",
    [
        ("x" * 300, "x" * 300, "x" * 301),
        (Decimal("1.5"), Decimal("1.50"), Decimal(15)),
        tuple(
            map(
                datetime.fromisoformat,
                ["20490101T12Z", "20490101T13+01", "20490101T13Z"],
            )
        ),
    ],
    ids=["long", "decimal", "datetime"],
)
def test_dedup_id_is_built_from_the_arguments(
    configure, celery_task, serializer, value, equal, other
):
    configure(accept_content=[serializer])
    options = {"dedup": "sync:{tenant_id}"}
    task = celery_task(leasequeue=options, serializer=serializer)(synchronise)
    for tenant_id in (value, equal, other):
        task.delay(tenant_id)
    assert [job.suppressed for job in Job.objects.order_by("pk")] == [1, 0]


def test_dedup_id_of_a_send():
    for value in (1, 2):
        echo.apply_async((value,), leasequeue={"dedup": "once"})
    assert [run.job.result for run in run_jobs()] == [1]


def test_dedup_id_does_not_skip_work_that_other_tasks_wait_for(celery_task):
    task = celery_task(leasequeue={"dedup": "sync"})(synchronise)
    task.delay(7)
    chained = (task.s(7, 2) | echo.s()).delay()
    summed = chord([task.s(7, 3), task.s(7, 4)], total.s()).delay()
    run_all()
    assert (chained.get(), summed.get()) == (2, 7)


def test_dedup_id_does_not_skip_a_retry(celery_task):
    @celery_task(bind=True, leasequeue={"dedup": "sync"})
    def fetch(self, page):
        return page if page == 2 else self.retry(args=[2])

    result = fetch.delay(1)
    run_all()
    assert result.get() == 2


def test_errback_can_have_a_dedup_id():
    errback = echo.si("errback").set(leasequeue={"dedup": "alert"}, countdown=60)
    fail.apply_async(link_error=errback), fail.apply_async(link_error=errback)
    assert run_all() == ["failed", "failed", "succeeded"]


@pytest.mark.parametrize("bind", [False, True])
def test_concurrency_key_is_built_from_the_arguments(celery_task, bind):
    def bound(self, tenant_id):
        pass

    function = bound if bind else synchronise
    options = {"concurrency": "tenant:{tenant_id}"}
    task = celery_task(name="sync", bind=bind, leasequeue=options)(function)
    for tenant_id in (7, 7, 8):
        task.delay(tenant_id)
    assert claim_all() == [[7], [8]]


def test_options_in_task_annotations(configure, celery_task):
    rate = Rate("tenant:{tenant_id}", 1, per=timedelta(hours=1))
    configure(task_annotations={"sync": {"leasequeue": {"rate": rate}}})
    task = celery_task(name="sync")(synchronise)
    for tenant_id in (7, 7, 8):
        task.delay(tenant_id)
    assert claim_all() == [[7], [8]]


@pytest.mark.parametrize(
    "options",
    [
        {"concurrency": "api"},
        {"concurrency": [Concurrency("api"), "other"]},
        {"rate": Rate("api", 1, per=HOUR)},
        {"rate": Rate("api", 5, per=HOUR, cost=3)},
    ],
    ids=["key", "keys", "rate", "cost"],
)
def test_limits_of_a_send_also_hold_for_a_retry_that_is_a_new_job(options):
    retry_until.apply_async((1,), {"queue": "other"}, leasequeue=options)
    run_all(through=0)

    first, retry = Job.objects.order_by("pk").values("concurrency_key", "limits")
    assert first == retry
    assert any(first.values())


@pytest.mark.parametrize("options", [{"timeout": 5}, "dedup"])
def test_unknown_option_is_refused(celery_task, options):
    with pytest.raises(TypeError, match="concurrency, dedup, rate"):
        add.apply_async((1, 2), leasequeue=options)
    with pytest.raises(TypeError, match="concurrency, dedup, manual, rate"):
        celery_task(leasequeue=options)(synchronise).delay(1)


# redact

SECRET = "hunter2-" * 30


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize(
    "redact",
    [["token", "return"], lambda name, value: value if name == "user" else "…"],
    ids=["names", "function"],
)
def test_redacted_values_are_shown_nowhere(
    configure, celery_task, admin_client, serializer, redact
):
    configure(accept_content=["json", "pickle"], result_extended=True)

    @celery_task(bind=True, serializer=serializer, leasequeue={"redact": redact})
    def log_in(self, user, token):
        self.update_state(state="PROGRESS", meta={"token": token})
        if not self.request.retries:
            self.retry(exc=OSError(f"refused {token}"))
        if user == "bob":
            raise KeyError(token["key"])
        return token

    results = [log_in.delay("ann", SECRET), log_in.delay("bob", token={"key": SECRET})]
    run_all()

    assert results[0].get() == results[1].result.args[0] == SECRET
    pages = [admin_client.get(reverse("admin:leasequeue_job_changelist")).text]
    for job in Job.objects.all():
        url = reverse("admin:leasequeue_job_change", args=[job.pk])
        pages += [admin_client.get(url).text, call("jobs", "show", job.pk)]
        pages.append(call("jobs", "show", job.pk, "--json"))
        assert all(job.args[0] in page for page in pages[-3:])
        if "__celery_body__" in job.kwargs:
            assert job.kwargs["__celery_body__"][0][:40] not in "".join(pages)
    assert "hunter2" not in "".join(pages)


# A task that was converted to @task


@pytest.fixture
def convert(app, celery_task):
    """Return a function that replaces a Celery task with one of ours, as a deploy would."""

    def convert(name, function, **options):
        del app.tasks[name], registration._tasks_by_name[name]
        del registry._tasks_by_name[name]
        return temporary_task(function, name=name, **options)

    return convert


def test_converted_task_runs_old_jobs_and_sends_by_name(app, celery_task, convert):
    tenant_id = uuid4()
    waiting = celery_task(name="sync")(synchronise).delay(tenant_id, page=2)

    with convert("sync", lambda tenant_id, page: [tenant_id, page], queue="sync"):
        sent = app.send_task("sync", (tenant_id, 3))
        linked = (echo.s(tenant_id) | signature("sync", (4,))).delay()
        assert get_job(sent).queue == "sync"
        run_jobs()

    results = [result.get() for result in (waiting, sent, linked)]
    assert results == [[tenant_id, page] for page in (2, 3, 4)]


def test_converted_task_has_a_state_after_a_failure_or_expiry(
    app, celery_task, convert
):
    celery_task(name="sync")(synchronise).delay(1).revoke()

    with convert("sync", lambda: 1 / 0, max_attempts=1):
        failed = app.send_task("sync")
        expired = app.send_task("sync", countdown=60, expires=30)
        run_all()

    assert (type(failed.result), expired.state) == (ZeroDivisionError, "REVOKED")


@pytest.mark.parametrize("exception_class", [Discard, Retry])
def test_end_of_a_converted_task_reaches_get_as_runtime_error(
    celery_task, convert, exception_class
):
    def end(tenant_id):
        raise exception_class

    result = celery_task(name="sync")(synchronise).delay(1)
    with convert("sync", end, max_attempts=1):
        run_all()

    with pytest.raises(RuntimeError, match=exception_class.__name__):
        result.get()


@pytest.mark.parametrize("delay", [None, timedelta(days=2)])
def test_converted_task_expires_with_its_message(app, celery_task, convert, delay):
    celery_task(name="sync")(synchronise).delay(1).revoke()
    now, day = datetime.now(UTC), timedelta(days=1)

    with convert("sync", lambda: None, delay=delay):
        expired = app.send_task("sync", expires=now - day)
        too_late = app.send_task("sync", countdown=60, expires=30)
        valid = app.send_task("sync", expires=now + day)
        run_all()

    assert expired.state == too_late.state == "REVOKED"
    assert valid.state == "SUCCESS"


def test_converted_task_cannot_continue_a_canvas(celery_task, convert):
    celery_task(name="sync")(synchronise).delay(1).revoke()
    with (
        convert("sync", lambda: None),
        pytest.raises(ImproperlyConfigured, match="canvas"),
    ):
        (signature("sync") | echo.s()).delay()
    assert get_statuses() == ["cancelled"]


def test_waiting_chain_of_a_converted_task_is_reported(celery_task, convert, caplog):
    sync = celery_task(name="sync")(synchronise)
    first = get_job((sync.s(1) | echo.s()).delay().parent)
    sync.delay(2)
    (echo.s(3) | echo.s()).delay()

    with convert("sync", lambda tenant_id: None):
        run_all()

    (error,) = [record for record in caplog.records if record.levelname == "ERROR"]
    assert f"Job {first.pk} belongs to a Celery canvas" in error.getMessage()


@pytest.mark.parametrize("function", [lambda card, **kwargs: card, lambda card: card])
def test_converted_task_refuses_a_serialized_body(celery_task, convert, function):
    sync = celery_task(name="sync")(synchronise)
    result = sync.apply_async(["4111"], argsrepr="(card,)")

    with convert("sync", function):
        assert set(run_all()) <= {"to be retried", "failed"}

    assert "Keep a Celery task of that name" in get_job(result).errors[0]["message"]


# Reports


def test_task_has_its_own_name_in_the_admin_and_in_commands(admin_client):
    result, _ = add.delay(1, 2), echo.delay(1)
    url = reverse("admin:leasequeue_job_changelist")

    for query in ({"q": result.id}, {"task": add.name}):
        response = admin_client.get(url, query)
        assert list(response.context["cl"].result_list) == [get_job(result)]
        assert add.name in response.text
    assert add.name in call("jobs", "show", get_job(result).pk)


def test_why_names_the_task_whose_rate_limit_holds_a_job_back(celery_task):
    limited = celery_task(name="shop.sync", rate_limit="1/h")(synchronise)
    _, waiting = limited.delay(1), limited.delay(2)
    claim()
    assert "shop.sync" in call("jobs", "why", get_job(waiting).pk)


def test_task_has_its_own_name_in_traces(settings, monkeypatch):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "TRACING": True}
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(tracing, "_tracer", provider.get_tracer("test"))

    (add.s(1, 2) | echo.s()).delay()
    run_jobs()

    names = [
        span.attributes["leasequeue.task"] for span in exporter.get_finished_spans()
    ]
    assert set(names) == {add.name, echo.name}


def test_share_of_a_task_and_of_a_send_applies_to_retries(celery_task):
    @celery_task(bind=True, leasequeue={"share": "tenant:{tenant}"})
    def fetch(self, tenant, page):
        return page if page == 2 else self.retry(args=[tenant, 2])

    fetch.delay(7, 1)
    fetch.apply_async((8, 1), leasequeue={"share": Share("gold", weight=3)})
    run_all()
    shares = sorted(Job.objects.values_list("share", "share_weight"))
    assert shares == [("gold", 3)] * 2 + [("tenant:7", 1)] * 2


def test_replacement_is_not_skipped_as_a_duplicate(celery_task):
    @celery_task(leasequeue={"dedup": "export"})
    def export(number):
        return number

    @celery_task(bind=True)
    def start(self):
        return self.replace(export.s(2))

    export.apply_async([1], countdown=600)
    result = start.delay()
    run_all()
    assert result.result == 2


def test_celery_task_can_be_paused_and_let_out_slowly():
    for number in range(3):
        add.delay(number, 1)
    assert LimitKey.objects.pause(add)
    assert claim() == []
    LimitKey.objects.override(add, 2)
    LimitKey.objects.resume(add)
    assert len(claim()) == 2
