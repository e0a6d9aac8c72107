"""Tests for errors of steps: which stay decided, which are retried, and how they are rebuilt."""

import asyncio
import contextlib
import json
import smtplib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from http import HTTPStatus
from types import SimpleNamespace

import pytest
from django.core.exceptions import ValidationError
from django.db import connection

from django_leasequeue import Retry, Snooze
from django_leasequeue.exceptions import JobFailed
from django_leasequeue.models import Job, Step
from django_leasequeue.worker.steps import errors
from tests.support.long_work import Service, finish, job_of, outcomes

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("in_handler", [True, False])
@pytest.mark.parametrize(
    "then", ["sleep", "step fails", "library fails", "builtin fails", "sleep and raise"]
)
def test_handled_error_stays_decided(then, in_handler):
    service = Service(charge=[KeyError()], later=[OSError()])

    def fall_back(context):
        context.step("invoice", service, "invoice")
        if "sleep" in then:
            context.sleep("term", 60)
        if then == "step fails":
            context.step("later", service, "later")
        if then == "library fails":
            service("later")
        if then == "builtin fails":
            divmod(1, context.attempt - 1)
        if then == "sleep and raise" and context.attempt == 1:
            raise OSError
        return "invoiced"

    def collect(context):
        try:
            return context.step("charge", service, "charge")
        except KeyError:
            if in_handler:
                return fall_back(context)
        return fall_back(context)

    assert finish(collect, max_attempts=2) == "invoiced"
    assert service.calls.count("charge") == service.calls.count("invoice") == 1
    [event] = [e for e in Job.objects.get().timeline() if e.kind == "step_failed"]
    assert event.data["name"] == "charge"


@pytest.mark.parametrize("is_own", [True, False])
def test_failure_during_a_replay_reopens_nothing(is_own):
    service = Service(charge=[KeyError()], lookup=[OSError()])

    def collect(context):
        context.each("entries", ["a"], service)
        with contextlib.suppress(KeyError):
            context.step("charge", service, "charge")
        if context.fence[1] == 2:
            if is_own:
                raise Retry from None
            service("lookup")
        context.step("invoice", int)
        context.sleep("term", 60)

    finish(collect, max_attempts=2)
    assert [call for call in service.calls if call != "lookup"] == ["a", "charge"]


def test_failure_names_a_step_that_the_retry_does_not_call():
    service = Service(charge=[KeyError()])

    def collect(context):
        try:
            context.step("charge", service, "charge")
        except KeyError:
            context.step("invoice", service, "invoice")
        raise OSError

    with pytest.raises(JobFailed, match="No retry calls the failed step 'charge'"):
        finish(collect, max_attempts=2)
    assert service.calls == ["charge", "invoice"]


@pytest.mark.parametrize("request_class", [Retry, Snooze])
def test_error_is_retried_after_a_cleanup_if_the_task_asks(request_class):
    service = Service(charge=[KeyError()])

    def collect(context):
        try:
            context.step("charge", service, "charge")
        except KeyError as error:
            context.step("alert", service, "alert")
            raise request_class(1) from error

    finish(collect, max_attempts=2)
    assert service.calls == ["charge", "alert", "charge"]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("uses_map", [False, True])
def test_one_retry_repeats_all_failed_steps_of_a_thread_pool(uses_map):
    service = Service(**{name: [OSError()] for name in "abc"})

    def send_all(context):
        def send(name):
            with contextlib.closing(connection):
                context.step(name, service, name)

        with ThreadPoolExecutor(1) as pool:
            results = (
                pool.map(send, "abc")
                if uses_map
                else [pool.submit(send, n) for n in "abc"]
            )
        return list(results) if uses_map else [future.result() for future in results]

    finish(send_all, max_attempts=2)
    assert service.calls == [*"abcabc"]


class Headers(dict):
    pass


def create_http_error():
    headers = Headers({"Retry-After": "60", "Set-Cookie": "s3cret"})
    body = {"content": b"[1]", "text": "[1]", "json": lambda: [1]}
    error = OSError("too many requests")
    error.response = SimpleNamespace(status_code=429, headers=headers, **body)
    return error


class KeywordError(Exception):
    __slots__ = ("status",)

    def __new__(cls, *, status):
        return super().__new__(cls)

    def __init__(self, *, status):
        self.status, self.response = (
            status,
            SimpleNamespace(status_code=402, token="s3cret"),
        )

    def __str__(self):
        return f"{self.status.phrase} {len(self.response.token)}"


class Abort(BaseException):
    pass


@pytest.mark.parametrize(
    ("create", "read"),
    [
        (
            lambda: KeywordError(status=HTTPStatus.GONE),
            lambda e: (e.status.name, e.response.status_code),
        ),
        (Abort, type),
        (
            create_http_error,
            lambda e: (e.response.headers["Retry-After"], e.response.json()),
        ),
        (lambda: StopIteration(3), lambda e: e.value),
        (
            lambda: FileNotFoundError(2, "gone", "a.txt"),
            lambda e: (type(e), e.errno, e.filename),
        ),
        (lambda: json.JSONDecodeError("bad", "{", 1), lambda e: e.pos),
        (lambda: UnicodeDecodeError("ascii", b"\xff", 0, 1, "bad"), lambda e: e.object),
        (
            lambda: smtplib.SMTPRecipientsRefused({"a": (550, b"no")}),
            lambda e: e.recipients,
        ),
        (
            lambda: subprocess.CalledProcessError(3, ["ls"], b"x" * 10**6),
            lambda e: e.returncode,
        ),
        (lambda: ValidationError({"name": ["short"]}), lambda e: e.message_dict),
        (
            lambda: ExceptionGroup("all", [KeyError(1)]),
            lambda e: repr(e.subgroup(KeyError)),
        ),
        (Job.DoesNotExist, type),
        (lambda: ValueError("\0\ud800"), lambda e: None),
    ],
)
def test_task_can_catch_any_error_sleep_and_call_the_step_again(create, read):
    service, expected = Service(call=[create(), create()]), create()

    def poll(context):
        for n in range(5):
            try:
                context.step("call", service, "call")
                break
            except type(expected) as error:
                assert (str(error), read(error)) == (str(expected), read(expected))
                context.sleep(f"pause:{n}", 60)
        context.sleep("last", 60)
        return n

    assert finish(poll) == 2 and len(service.calls) == 3
    assert "s3cret" not in str(list(Step.objects.values()))


def test_class_that_is_defined_in_the_task():
    calls = []

    def collect(context):
        class Declined(Exception):
            pass

        def charge():
            calls.append(Declined)
            raise Declined

        with contextlib.suppress(Declined):
            context.step("charge", charge)
        context.sleep("term", 60)

    finish(collect)
    assert len(calls) == 1


@pytest.mark.parametrize("missing", ["attribute", "class"])
@pytest.mark.parametrize("has_fallback", [False, True])
def test_error_that_cannot_be_rebuilt_is_retried_unless_steps_followed(
    missing, has_fallback
):
    service = Service(charge=[KeywordError(status=HTTPStatus.GONE)])

    def collect(context):
        try:
            context.step("charge", service, "charge")
        except KeywordError as error:
            assert missing == "class" or error.response.token
            if has_fallback:
                context.step("invoice", service, "invoice")
            context.sleep("pause", 60)
            context.step("charge", service, "charge")

    with job_of(collect):
        outcomes()
        if missing == "class":
            record = Step.objects.get(kind="error")
            record.details["error"][1][0] = "not_imported.Error"
            record.save()
        last = outcomes(through=3600, raises=False)[-1]
    if has_fallback:
        assert (last, service.calls) == ("failed", ["charge", "invoice"])
        advice = "If the class has moved" if missing == "class" else "inside the step's"
        assert advice in Job.objects.get().errors[-1]["message"]
    else:
        assert (last, service.calls) == ("succeeded", ["charge", "charge"])


@pytest.mark.parametrize("pause", [0, 60])
@pytest.mark.parametrize("in_step", [False, True])
def test_failed_loop_or_outer_step_can_be_called_again(in_step, pause):
    service = Service(a=[OSError()], c=[OSError()], optional_c=[KeyError()])

    def send_all(context):
        def handle_name(name):
            with contextlib.suppress(KeyError):
                context.step(f"optional_{name}", service, f"optional_{name}")
            context.step(name, service, name)

        context.each("names", [*"abc"], handle_name)

    def insist(context):
        for n in range(5):
            try:
                context.step("all", send_all, context) if in_step else send_all(context)
                break
            except OSError:
                context.sleep(f"pause:{n}", pause)
        context.sleep("last", 60)
        return n

    assert finish(insist) == 2
    assert (
        " ".join(service.calls)
        == "optional_a a a optional_b b optional_c c optional_c c"
    )


def test_items_may_retry_one_step_until_it_succeeds():
    service = Service(call=[OSError(), OSError()])

    def poll(context):
        for n in range(5):
            with contextlib.suppress(OSError):
                context.step("call", service, "call")
                return n
            context.sleep(f"pause:{n}", 60)

    assert finish(poll) == 2


@pytest.mark.parametrize("cancels_again", [True, False])
def test_step_that_the_task_has_cancelled_waits_for_its_cancellation(
    cancels_again, monkeypatch
):
    if not cancels_again:
        monkeypatch.setattr(errors, "CANCELLATION_MARGIN_SECONDS", 0)
    calls = []

    async def quote(limit):
        calls.append("quote")
        if len(calls) == 1:
            limit.reschedule(0)
            await asyncio.Event().wait()

    async def ship(context):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(
                0.2 if calls and cancels_again else None
            ) as limit:
                await context.astep("quote", quote, limit)
        await context.asleep("pause", 60)

    finish(ship)
    assert len(calls) == (1 if cancels_again else 2)


@pytest.mark.parametrize("as_json", [False, True])
def test_pydantic_error_is_replayed(as_json):
    pydantic = pytest.importorskip("pydantic")
    custom_error = pytest.importorskip("pydantic_core").PydanticCustomError
    calls, seen = [], []

    class Order(pydantic.BaseModel):
        id: int
        total: pydantic.PositiveInt
        lines: list[int]
        email: str
        city: str

        @pydantic.field_validator("email", "city")
        def reject(cls, value):
            calls.append(value)
            if value == "Atlantis":
                raise ValueError("sunk")
            raise custom_error("value_error", "no {sign}", {"sign": "@"})

    def load(context):
        data = {"total": 0, "lines": 1, "email": "ann", "city": "Atlantis"}
        try:
            if as_json:
                context.step("parse", Order.model_validate_json, json.dumps(data))
            context.step("parse", Order.model_validate, data)
        except pydantic.ValidationError as error:
            seen.append((str(error), error.json()))
            context.step("report", int)
        context.sleep("term", 60)

    finish(load)
    assert seen == [seen[0]] * 2
    assert calls == ["ann", "Atlantis"]


def test_botocore_error_matches_the_class_of_a_new_client(monkeypatch):
    calls = []

    class BaseClient:
        @cached_property
        def exceptions(self):
            kind = type(
                "NoSuchKey", (Exception,), {"__module__": "botocore.errorfactory"}
            )
            return SimpleNamespace(NoSuchKey=kind)

        def get_object(self):
            calls.append("get")
            raise self.exceptions.NoSuchKey

    def download(context):
        client = type("S3", (BaseClient,), {})()
        try:
            context.step("get", client.get_object)
        except client.exceptions.NoSuchKey:
            context.step("create", calls.append, "create")
        context.sleep("term", 60)

    monkeypatch.setitem(
        sys.modules, "botocore.client", SimpleNamespace(BaseClient=BaseClient)
    )
    finish(download)
    assert calls == ["get", "create"]
