"""A frozendict works wherever a dict does, and arrives frozen if the annotation says so."""

from collections.abc import Mapping
from dataclasses import dataclass
from decimal import Decimal
from io import StringIO
from typing import TypedDict

import pytest
from django.core.management import call_command
from django.tasks import task_backends

from django_leasequeue import JobSpec, every
from django_leasequeue.checks.pool_sizes import get_pool_sizes
from django_leasequeue.conf import conf
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import assert_dispatched, run_jobs
from tests.models import Effect
from tests.support.job_rows import temporary_task
from tests.support.long_work import Record
from tests.support.typed_values import Color

pytestmark = pytest.mark.django_db


@dataclass(frozen=True)
class Report:
    totals: frozendict[str, int]


class Paint(TypedDict):
    color: Color


def make_function(annotation, received):
    def function(value):
        received.append(value)
        return value

    if annotation is not None:
        function.__annotations__ = {"value": annotation, "return": annotation}
    return function


def fire(task, **options):
    Schedule.objects.put("nightly", task, every(days=1, **options))
    return Schedule.objects.all().run_now()[0].job


def run_command(task, value):
    kwargs = frozendict(value=value)
    call_command("jobs", "dispatch", task.name, kwargs=kwargs, stdout=StringIO())
    return Job.objects.get()


WAYS = {
    "command": run_command,
    "dispatch": lambda task, value: task.dispatch(value).job,
    "keyword": lambda task, value: (
        Job.objects.dispatch(task, kwargs=frozendict(value=value)).job
    ),
    "batch": lambda task, value: Job.objects.dispatch_many([task.spec(value)])[0].job,
    "schedule": lambda task, value: fire(task, kwargs=frozendict(value=value)),
}
CASES = [
    (None, frozendict(a=[frozendict(b=Decimal(1))]), {"a": [{"b": Decimal(1)}]}),
    (dict[str, Color], frozendict(a=Color.RED), {"a": Color.RED}),
    (Mapping[str, int], frozendict(a=1), {"a": 1}),
    (Paint, frozendict(color=Color.RED), {"color": Color.RED}),
    (frozendict, frozendict(a=1), frozendict(a=1)),
    (frozendict[str, int], frozendict(), frozendict()),
    (frozendict[str, Color], frozendict(a=Color.RED), frozendict(a=Color.RED)),
    (list[frozendict[str, int]] | None, [frozendict(a=1)], [frozendict(a=1)]),
    (Report, Report(frozendict(a=1)), Report(frozendict(a=1))),
]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("annotation, value, expected", CASES, ids=str)
def test_argument_and_result(way, annotation, value, expected):
    received = []
    with temporary_task(make_function(annotation, received)) as task:
        job = WAYS[way](task, value)
        assert_dispatched(task, args=[value])
        run_jobs()
        assert repr(received) == repr([expected])
        assert repr(job.wait(timeout=0)) == repr(expected)


def test_annotation_does_not_freeze_a_dict_argument():
    received = []
    with temporary_task(make_function(frozendict[str, int], received)) as task:
        task.dispatch({"a": 1})
        run_jobs()
    assert repr(received) == "[{'a': 1}]"


@pytest.mark.server
@pytest.mark.parametrize("annotation", [dict[str, Effect], frozendict[str, Effect]])
def test_rows_are_fetched(annotation):
    received, row = [], Effect.objects.create()
    with temporary_task(make_function(annotation, received)) as task:
        task.dispatch(frozendict(row=row))
        run_jobs()
    assert received == [{"row": row}]
    assert type(received[0]) is annotation.__origin__


@pytest.mark.parametrize(
    "annotation, expected",
    [
        (None, {"7": Decimal(1)}),
        (dict[int, Decimal], {7: Decimal(1)}),
        (frozendict[int, Decimal], frozendict({7: Decimal(1)})),
        (frozendict[int, Decimal] | Mapping[int, Decimal], {7: Decimal(1)}),
    ],
)
def test_result_with_other_keys_than_strings(annotation, expected):
    def count():
        return frozendict({7: Decimal(1)})

    count.__annotations__ = {"return": annotation} if annotation else {}
    with temporary_task(count) as task:
        job = task.dispatch().job
        run_jobs()
        assert repr(job.wait(timeout=0)) == repr(expected)


@pytest.mark.parametrize("annotation", [None, frozendict])
@pytest.mark.parametrize(
    "value, message",
    [(frozendict({1: 2}), "keys must be strings"), (frozendict(a={2}), "of type set")],
)
def test_items_are_validated(annotation, value, message):
    with (
        temporary_task(make_function(annotation, [])) as task,
        pytest.raises(TypeError, match=message),
    ):
        task.dispatch(value)


def test_spec_copies_the_items():
    with temporary_task(make_function(None, [])) as task:
        value = frozendict(ids=[1])
        spec = JobSpec(task, args=[value], meta=frozendict(a=value))
        value["ids"].append(2)
        [(job, _)] = Job.objects.dispatch_many([spec])
    job.refresh_from_db()
    assert (job.args, job.meta) == ([{"ids": [1]}], {"a": {"ids": [1]}})


def test_change_and_meta_of_a_schedule():
    value = frozendict(a=frozendict(b=1))
    with temporary_task(make_function(None, [])) as task:
        job = fire(task, args=[1], meta=value)
        Job.objects.all().change(args=[value])
    job.refresh_from_db()
    assert (job.args, job.meta["a"]) == ([value], value["a"])


def test_steps_loops_signals_and_progress():
    seen = Record()

    def work(context):
        seen.append(context.step("count", lambda: frozendict(total=3)))
        context.each("items", [frozendict(id=1), frozendict(id=2)], seen.append)
        context.progress(1, 2, data=frozendict(stage="waiting"))
        return context.wait_for("approval", timeout=60)

    with temporary_task(work, takes_context=True) as task:
        job = task.dispatch().job
        run_jobs()
        job.refresh_from_db()
        assert job.progress["data"] == {"stage": "waiting"}
        job.signal("approval", frozendict(by="ann"))
        run_jobs()
        assert job.wait(timeout=0) == {"by": "ann"}
    assert seen == [{"total": 3}, {"id": 1}, {"id": 2}, {"total": 3}]


@pytest.mark.parametrize("annotation", [None, frozendict[str, str]])
def test_errors_hide_the_keys_and_values_of_a_redacted_argument(annotation):
    def sign_in(login):
        raise ValueError(" ".join([*login, *login.values()]))

    sign_in.__annotations__ = {"login": annotation} if annotation else {}
    secret = frozendict({"".join(["ann", "@example.com"]): "hunter" + "2" * 8})
    with temporary_task(sign_in, redact=["login"]) as task:
        job = task.dispatch(secret).job
        run_jobs(raises=False)
    job.refresh_from_db()
    assert job.errors[0]["message"] == "[hidden] [hidden]"


@pytest.mark.parametrize("annotation", [dict, frozendict])
def test_redact_function_gets_a_dict(annotation):
    secret = "hunter" + "2" * 8

    def hide_password(name, value):
        return value | {"password": "***"} if isinstance(value, dict) else value

    def sign_in(login=frozendict(password=secret)):
        raise ValueError(login["password"])

    sign_in.__annotations__ = {"login": annotation}
    with temporary_task(sign_in, redact=hide_password) as task:
        job = task.dispatch(frozendict(user="ann@example.com", password=secret)).job
        run_jobs(raises=False)
        call_command("jobs", "show", job.pk, stdout=(output := StringIO()))
        assert task.options.redaction.hides("login", sign_in.__defaults__[0])
    assert "ann@example.com" in output.getvalue()
    assert secret not in output.getvalue()


def test_options_of_the_schedules_command():
    options = frozendict(queue="mail", dedup=frozendict(id="nightly"))
    with temporary_task(make_function(None, [])) as task:
        arguments = ["put", "nightly", "--task", task.name, "--every=60", "--args=[1]"]
        call_command(
            "jobs", "schedules", *arguments, options=options, stdout=StringIO()
        )
        [(job, _)] = Schedule.objects.all().run_now()
    assert (job.queue, job.dedup_id) == ("mail", "nightly")


def test_settings(settings):
    settings.LEASEQUEUE = frozendict(
        THREADS=3, QUEUES=frozendict(mail=frozendict(LEASE=600))
    )
    assert (conf.get_errors(), conf.threads, conf.lease("mail")) == ([], 3, 600)
    settings.LEASEQUEUE = frozendict(QUEUES=frozendict(mail=frozendict(LEASE=3)))
    assert [error.id for error in conf.get_errors()] == ["E005"]
    assert get_pool_sizes(frozendict(min_size=2, max_size=9)) == (2, 9)


def test_options_of_a_backend(settings):
    backend = "django_leasequeue.backend.LeaseQueueBackend"
    options = frozendict(database="default", max_attempts=4)
    settings.TASKS = {"default": {"BACKEND": backend, "OPTIONS": options}}
    assert task_backends["default"].database == "default"
    assert task_backends["default"].default_task_options == {"max_attempts": 4}
    assert not list(task_backends["default"].check())
