"""Tests of the rules for retries, in a plain `for` and in context.each()."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from functools import partial

import pytest
from django.db import connection, transaction

from django_leasequeue import Retry, Snooze
from django_leasequeue.exceptions import JobFailed
from django_leasequeue.jobs.steps.reports import count_failed_steps
from django_leasequeue.models import Job, Step
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_shutdown
from tests.support.long_work import Record, Service, finish, job_of, outcomes

pytestmark = [pytest.mark.server, pytest.mark.spread, pytest.mark.django_db]
NAMES = list("abcde")
SPELLING = r"from ExceptionGroup\("
FAULTS = pytest.mark.parametrize(
    "fault", [nullcontext, partial(simulate_crash, after="d")], ids=["none", "crash"]
)


def collect(context, service):
    errors = []
    for name in NAMES:
        try:
            context.step(name, service, name)
        except KeyError:
            context.step(f"invoice:{name}", service, "I")
        except OSError as error:
            errors.append(error)
    return errors


def retry_failures(context, service, request=Retry):
    if errors := collect(context, service):
        raise request(60) from ExceptionGroup("failed", errors)


def snooze_for_failures(context, service):
    retry_failures(context, service, Snooze)


def retry_in_a_step(context, service):
    context.step("all", retry_failures, context, service)


def retry_in_an_item(context, service):
    context.each("parts", [1], lambda _: retry_failures(context, service))


@FAULTS
@pytest.mark.parametrize(
    "bill", [retry_failures, snooze_for_failures, retry_in_a_step, retry_in_an_item]
)
def test_failed_items_are_tried_again(bill, fault):
    service = Service(a=[OSError()], b=[KeyError()], e=[OSError()])
    with fault():
        finish(lambda context: bill(context, service), max_attempts=2)
    assert "".join(service.calls) == "abIcdeae"


@pytest.mark.parametrize("failing", ["a", "ae"])
@pytest.mark.parametrize(
    ("build", "attempts"),
    [
        (lambda errors: errors[0], [1]),
        (partial(ExceptionGroup, "failed"), [1]),
        (lambda errors: Retry(), [1, 2]),
        (lambda errors: Snooze(1), [1]),
        (RuntimeError, [3]),
    ],
)
def test_other_spellings_fail_and_show_the_right_one(build, attempts, failing):
    service = Service(**{name: [OSError()] for name in failing})

    def task(context):
        if errors := collect(context, service):
            raise build(errors)

    with pytest.raises(JobFailed, match=SPELLING):
        finish(task, max_attempts=3)
    assert Job.objects.get().attempts in attempts and service.calls.count("a") == 1


def bill_in_a_loop(context, service, errors, alert=True):
    def bill(name):
        try:
            context.step(name, service, name)
        except OSError as error:
            errors.append(error)
            if alert:
                context.step(f"alert:{name}", service, "A")

    context.each("names", NAMES, bill)


def test_item_cannot_end_with_an_error_that_no_step_has_followed():
    service = Service(b=[OSError()])
    with pytest.raises(JobFailed, match=f"StepRefused.*plain `for`.*{SPELLING}"):
        finish(lambda context: bill_in_a_loop(context, service, [], alert=False))
    assert (Job.objects.get().attempts, service.calls) == (1, ["a", "b"])


@pytest.mark.parametrize("ending", ["first", "group", "retry", "snooze"])
def test_retry_for_the_error_of_a_finished_item_is_refused(ending):
    def task(context):
        bill_in_a_loop(context, Service(a=[OSError()]), errors := Record())
        group = ExceptionGroup("failed", errors)
        if ending in ("first", "group"):
            raise errors[0] if ending == "first" else group
        raise (Retry if ending == "retry" else Snooze)(1) from group

    with pytest.raises(JobFailed, match=f"StepRefused.*plain `for`.*{SPELLING}"):
        finish(task, max_attempts=3)
    assert Job.objects.get().attempts == 1


@pytest.mark.parametrize("later", ["step", "snooze"])
def test_item_stays_finished_once_a_step_has_followed_its_error(later):
    service = Service(a=[OSError()], R=[OSError()])

    def task(context):
        bill_in_a_loop(context, service, Record())
        if later == "step":
            context.step("report", service, "R")
        elif context.fence[1] == 1:
            raise Snooze(1)

    finish(task, max_attempts=2)
    assert "".join(service.calls) == ("aAbcdeRR" if later == "step" else "aAbcde")


def test_item_can_leave_an_inner_loop_inside_a_step():
    def stop_at_two(seen, number):
        seen.append(number)
        if number == 2:
            raise LookupError

    def task(context):
        def search(name):
            with suppress(LookupError):
                context.each(f"numbers:{name}", [1, 2, 3], partial(stop_at_two, seen))

        context.each("names", ["a", "b"], lambda n: context.step(n, search, n))

    seen = Record()
    finish(task)
    assert seen == [1, 2, 1, 2]


@pytest.mark.parametrize("kind", ["sync", "async", "thread"])
@pytest.mark.parametrize("in_handler", [False, True])
def test_fallback_stays_decided_if_its_item_is_retried(kind, in_handler):
    service = Service(b=[KeyError()], M=[OSError()])

    def bill(context, name):
        is_declined = False
        try:
            context.step(name, service, name)
        except KeyError:
            is_declined = True
            if in_handler:
                context.step("invoice", service, "I")
        if is_declined:
            if not in_handler:
                context.step("invoice", service, "I")
            context.step("mail", service, "M")

    async def abill(context, name):
        with suppress(KeyError):
            return await context.astep(name, service, name)
        await context.astep("invoice", service, "I")
        await context.astep("mail", service, "M")

    def task(context):
        context.each("names", NAMES, partial(bill, context))

    async def atask(context):
        function = partial(abill if kind == "async" else bill, context)
        await asyncio.gather(context.aeach("names", NAMES, function))

    finish(task if kind == "sync" else atask, max_attempts=2)
    assert "".join(service.calls) == "abIMMcde"


@pytest.mark.parametrize("asks", [False, True])
def test_final_error_that_leaves_a_loop_is_retried_only_on_request(asks):
    service = Service(b=[OSError()])

    def task(context):
        def ship(name):
            try:
                context.step(name, service, name)
            except OSError:
                context.step("refund", service, "R")
                raise

        try:
            context.each("names", NAMES, ship)
        except OSError as error:
            context.sleep("pause", 60)
            if asks:
                raise Retry from error
            raise

    with job_of(task, max_attempts=3):
        last = outcomes(through=3600, raises=False)[-1]
    expected = ("succeeded", "abRbcde", 2) if asks else ("failed", "abR", 1)
    assert (last, "".join(service.calls), Job.objects.get().attempts) == expected


def test_loop_stays_left_once_a_step_has_followed():
    service = Service(b=[KeyError()], M=[OSError()])

    def task(context):
        with suppress(KeyError):
            context.each("names", NAMES, service)
        context.step("report", service, "R")
        context.step("mail", service, "M")

    finish(task, max_attempts=2)
    assert "".join(service.calls) == "abRMM"


@pytest.mark.parametrize(("failing", "calls"), [("a", "CaCabcde"), ("b", "Cabbcde")])
def test_first_finished_item_makes_earlier_errors_final(failing, calls):
    service = Service(C=[KeyError(), KeyError()], **{failing: [OSError()]})

    def task(context):
        with suppress(KeyError):
            context.step("charge", service, "C")
        context.each("names", NAMES, service)

    finish(task, max_attempts=2)
    assert "".join(service.calls) == calls


def test_manual_retry_continues_at_the_failed_item():
    service = Service(c=[OSError()])
    with job_of(lambda context: context.each("names", NAMES, service)) as job:
        run_jobs(raises=False)
        job.retry()
        run_jobs()
    assert "".join(service.calls) == "abccde" and count_failed_steps(job) == 0


@pytest.mark.django_db(transaction=True)
def test_items_can_run_their_steps_in_a_thread_that_is_older_than_the_loop():
    service = Service(b=[OSError()])

    def task(context):
        def send(name):
            with closing(connection):
                context.step(name, service, name)

        with ThreadPoolExecutor(1) as pool:
            pool.submit(int).result()
            context.each("names", NAMES, lambda n: pool.submit(send, n).result())

    with simulate_shutdown(after="c"):
        finish(task, max_attempts=2)
    assert "".join(service.calls) == "abbcde"


def test_loop_that_the_task_has_cancelled_stays_left():
    calls = Record()

    async def task(context):
        async def visit(name):
            calls.append(name)
            if name == "b":
                limit.reschedule(0)
                await asyncio.Event().wait()

        with suppress(TimeoutError):
            async with asyncio.timeout(0.2 if calls else None) as limit:
                await context.aeach("names", NAMES, visit)
        await context.asleep("pause", 60)

    finish(task)
    assert calls == ["a", "b"] and Step.objects.get(kind="loop").result["done"] == 1


def iterate(context):
    for _ in context.each("names", NAMES, retry_failed=True):
        pytest.fail()


def pass_an_unknown_argument(context):
    context.each("names", NAMES, pytest.fail, retry_failed=True)


async def aiterate(context):
    async for _ in context.aeach("names", NAMES):
        pytest.fail()


def pass_a_coroutine_function(context):
    context.each("names", NAMES, lambda _: asyncio.sleep(0))


def pass_a_generator_function(context):
    context.each("names", NAMES, lambda _: (yield))


def loop_in_a_transaction(context):
    with transaction.atomic():
        context.each("names", NAMES, pytest.fail)


@pytest.mark.parametrize(
    ("task", "message"),
    [
        (iterate, r"`context.each\('names', items, function\)`"),
        (aiterate, r"`await context.aeach\('names', items, function\)`"),
        (pass_an_unknown_argument, "no argument 'retry_failed'"),
        (pass_a_coroutine_function, "returned an awaitable"),
        (pass_a_generator_function, "returned a generator"),
        (loop_in_a_transaction, "a transaction is open"),
    ],
)
def test_wrong_call_is_refused(task, message):
    with pytest.raises(JobFailed, match=f"StepRefused.*{message}"):
        finish(task, max_attempts=3)
    assert Job.objects.get().attempts == 1
