"""Tests of the rules for retries. Each test runs with the guesses and without them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from functools import partial

import pytest
from django.db import connection, transaction

from django_leasequeue import Snooze
from django_leasequeue.exceptions import JobFailed
from django_leasequeue.models import Step
from django_leasequeue.steps.reports import count_failed_steps
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_shutdown
from tests.models import Effect
from tests.support.long_work import Service, create_rows, finish, job_of
from tests.support.neutral_guesses import neutral_guesses

NAMES = list("abcde")
FAULTS = pytest.mark.parametrize(
    "fault",
    [
        partial(simulate_shutdown, after="d"),
        partial(simulate_crash, after="d"),
        partial(simulate_shutdown, after="names", times=3),
    ],
    ids=["shutdown", "crash", "shutdowns"],
)


@pytest.fixture(autouse=True, params=[nullcontext, neutral_guesses])
def guesses(request):
    with request.param():
        yield


def each(context, items=NAMES, **options):
    return context.each("names", items, retry_failed=True, **options)


def fails(context, service, name):
    try:
        context.step(name, service, name)
    except OSError:
        return True
    return False


def check(failed):
    """Raise from another module, as a library does, if there are failures."""
    Service(check=[RuntimeError(failed)] if failed else [])("check")


def collect(context, service):
    check([name for name in each(context) if fails(context, service, name)])


def collect_in_a_step(context, service):
    context.step("all", collect, context, service)


def collect_from_chunks(context, service):
    chunks = each(context, chunk_size=2)
    check([name for chunk in chunks for name in chunk if fails(context, service, name)])


def use_a_second_loop(context, service):
    failed = [name for name in each(context) if fails(context, service, name)]
    for name in context.each("again", failed):
        context.step(f"again:{name}", service, name)


def raise_the_last_error(context, service):
    last = None
    for name in each(context):
        try:
            context.step(name, service, name)
        except OSError as error:
            last = error
    if last:
        raise last


def snooze_from_the_last_error(context, service):
    try:
        raise_the_last_error(context, service)
    except OSError as error:
        raise Snooze(60) from error


def mail_and_raise_a_group(context, service):
    errors = []
    for name in each(context):
        try:
            context.step(name, service, name)
        except OSError as error:
            context.step(f"mail:{name}", int)
            errors.append(error)
    if errors:
        raise ExceptionGroup("", errors)


def sleep_and_snooze(context, service):
    failed = 0
    for name in each(context):
        failed += fails(context, service, name)
        context.sleep(name, 1)
    if failed:
        raise Snooze(60)


@FAULTS
@pytest.mark.parametrize(
    "loop",
    [
        collect,
        collect_in_a_step,
        collect_from_chunks,
        use_a_second_loop,
        raise_the_last_error,
        snooze_from_the_last_error,
        mail_and_raise_a_group,
        sleep_and_snooze,
    ],
)
def test_failed_items_are_tried_again(loop, fault, caplog):
    service = Service(a=[OSError()], c=[OSError()])

    def task(context):
        loop(context, service)

    with fault():
        finish(task, max_attempts=2)
    assert "".join(service.calls) == "abcdeac"
    assert not any(w in caplog.text for w in ("retry_failed=", "guesses", "totals"))


@pytest.mark.parametrize(
    ("outer", "inner", "repeated"),
    [
        (True, True, "ac"),
        (True, None, "ac"),
        (None, True, "ac"),
        (False, True, "ac"),
        (True, False, ""),
        (None, False, ""),
        (False, False, ""),
    ],
)
def test_innermost_argument_decides(outer, inner, repeated):
    service, lists = Service(a=[OSError()], c=[OSError()]), []

    def task(context):
        failed = []
        for part in context.each("parts", ["ab", "cd", "e"], retry_failed=outer):
            for name in context.each(part, [*part], retry_failed=inner):
                if fails(context, service, name):
                    failed.append(name)
        lists.append("".join(failed))
        if failed:
            raise RuntimeError

    with simulate_shutdown(after="d"):
        finish(task, max_attempts=2)
    assert "".join(service.calls) == f"abcde{repeated}"
    assert lists[0] == repeated


@pytest.mark.server
@pytest.mark.parametrize("chunk_size", [None, 2])
def test_continuing_repeats_failed_atomic_steps_of_unmatched_rows(chunk_size):
    service = Service(a=[OSError()], c=[OSError(), OSError()])
    create_rows(NAMES)

    def book(name):
        Effect.objects.create(name=f"booked {name}")
        service(name)

    def task(context):
        failed, rows = [], Effect.objects.filter(name__in=NAMES).exclude(pid=1)
        for item in each(context, rows, chunk_size=chunk_size):
            for row in item if chunk_size else [item]:
                mark = Effect.objects.filter(pk=row.pk).update
                context.atomic_step(f"mark:{row.pk}", mark, pid=1)
                try:
                    context.atomic_step(row.name, book, row.name)
                except OSError:
                    failed.append(row.name)
        check("".join(failed))

    with job_of(task) as job, simulate_shutdown(after="b"):
        for failed in ("ac", "c"):
            with pytest.raises(JobFailed, match=f"RuntimeError: {failed}"):
                run_jobs()
            assert count_failed_steps(job) == len(failed)
            with transaction.atomic():
                job.resume(keep_steps=True)
        run_jobs()
    booked = Effect.objects.filter(name__startswith="booked").order_by("pk")
    assert "".join(row.name[-1] for row in booked) == "bdeac"
    assert not job.steps.filter(kind__in=["error", "items"])


@FAULTS
def test_fallback_settles_an_error_in_an_async_loop(fault):
    service = Service(a=[KeyError()], b=[OSError()])

    async def task(context):
        failed = []
        async for name in context.aeach("names", NAMES, retry_failed=True):
            try:
                await context.astep(name, service, name)
            except KeyError as error:
                await context.astep(f"invoice:{name}", service, "I")
                invoiced = [error]
            except OSError:
                failed.append(name)
        if failed:
            raise RuntimeError(invoiced)

    with fault():
        finish(task, max_attempts=2)
    assert "".join(service.calls) == "aIbcdeb"


@pytest.mark.parametrize("in_parallel", [False, True])
def test_failure_during_a_replay_keeps_an_error_that_has_a_fallback(in_parallel):
    service = Service(a=[OSError()])

    async def task(context):
        async def charge(name):
            try:
                await context.astep(name, service, name)
            except OSError:
                has_failed.set()
                if in_parallel:
                    await is_audited.wait()
                if context.fence[1] == 2:
                    raise RuntimeError from None
                await context.astep("invoice", service, "I")

        async def audit():
            if in_parallel:
                await has_failed.wait()
                await context.astep("audit", int)
                is_audited.set()

        has_failed, is_audited = asyncio.Event(), asyncio.Event()
        async for name in context.aeach("names", ["a"], retry_failed=True):
            await asyncio.gather(charge(name), audit())
        await context.asleep("term", 60)
        return context.attempt

    assert finish(task, max_attempts=2) == 2
    assert service.calls == ["a", "I"]


@pytest.mark.server
@pytest.mark.parametrize("fallback", ["at once", "after a step", "after a sleep"])
def test_error_stays_settled_if_later_runs_skip_its_fallback(fallback):
    service = Service(a=[KeyError()], b=[OSError(), OSError()])

    def charge(context, name):
        try:
            return fails(context, service, name)
        except KeyError as error:
            declined = error
        # Each of these stores the error before it has a fallback.
        if fallback == "after a step":
            context.step("audit", int)
        if fallback == "after a sleep":
            context.sleep("grace", 1)
        raise declined

    def task(context):
        failed = False
        for name in each(context, [*"ab"]):
            try:
                failed |= charge(context, name)
            except KeyError:
                if "I" not in service.calls:
                    context.step("invoice", service, "I")
        check(failed)

    finish(task, max_attempts=3)
    assert "".join(service.calls) == "aIbbb"
    assert Step.objects.get(kind="error").result == "KeyError"


@pytest.mark.parametrize(
    ("names_error", "calls"), [(True, "abccdeeab"), (False, "abcabcdee")]
)
def test_snooze_from_an_error_of_the_current_item_retries_no_other(names_error, calls):
    """Otherwise the failed items could use up a service's rate limit in every run."""
    service = Service(a=[OSError()], b=[OSError()], c=[KeyError()], e=[KeyError()])

    def task(context):
        failed = False
        for name in each(context):
            try:
                failed |= fails(context, service, name)
            except KeyError as error:
                raise Snooze(60) from (error if names_error else None)
        check(failed)

    finish(task, max_attempts=2)
    assert "".join(service.calls) == calls


def test_step_that_snoozes_retries_no_other_item():
    service = Service(a=[OSError()], b=[Snooze(60)])

    def task(context):
        collect(context, service)

    finish(task, max_attempts=2)
    assert "".join(service.calls) == "abbcdea"


@pytest.mark.server
@pytest.mark.parametrize("is_inside", [False, True])
def test_failed_step_reopens_the_items_only_if_it_is_inside_the_loop(is_inside):
    service = Service(a=[OSError()], R=[KeyError()])

    def task(context):
        for name in each(context, [*"ab"]):
            if not fails(context, service, name) and name == "b" and is_inside:
                context.step("report", service, "R")
        if not is_inside:
            context.step("report", service, "R")

    finish(task, max_attempts=2)
    assert "".join(service.calls) == ("abRaR" if is_inside else "abRR")


@pytest.mark.server
@pytest.mark.parametrize("limit", [1, 2])
@pytest.mark.parametrize("sleeps", [False, True])
def test_loop_that_gave_up_continues_in_the_retry(limit, sleeps):
    service = Service(**{name: [OSError()] for name in NAMES[:limit]})

    def task(context):
        failed = 0
        for name in each(context):
            failed += fails(context, service, name)
            if failed == limit:
                break
        context.step("report", int)
        if sleeps:
            context.sleep("pause", 60)
        check(failed)

    finish(task, max_attempts=2)
    assert service.calls == NAMES[:limit] + NAMES


def test_loop_that_gave_up_for_the_failures_of_another_continues():
    service = Service(a=[OSError()])

    def task(context):
        failed = 0
        for part in ("a", "bcd"):
            for name in context.each(part, [*part], retry_failed=True):
                failed += fails(context, service, name)
                if failed:
                    break
        check(failed)

    finish(task, max_attempts=2)
    assert "".join(service.calls) == "abacd"


@pytest.mark.parametrize("outer", [True, None, False])
def test_inner_loop_that_gave_up_continues(outer):
    service = Service(a=[OSError()])

    def task(context):
        failed = 0
        for part in context.each("parts", ["abc", "de"], retry_failed=outer):
            for name in context.each(part, [*part], retry_failed=True):
                if fails(context, service, name):
                    failed += 1
                    break
        check(failed)

    finish(task, max_attempts=2)
    assert "".join(service.calls) == "adeabc"


@pytest.mark.server
@pytest.mark.django_db(transaction=True)
def test_items_can_run_their_steps_in_a_thread_that_is_older_than_the_loop():
    service = Service(a=[OSError()])

    def task(context):
        def send(name):
            with closing(connection):
                return fails(context, service, name)

        with ThreadPoolExecutor(1) as pool:
            pool.submit(int).result()
            check([name for name in each(context) if pool.submit(send, name).result()])

    with simulate_shutdown(after="c"):
        finish(task, max_attempts=2)
    assert "".join(service.calls) == "abcdea"


def test_parallel_fallbacks_inside_one_step_settle_the_error():
    service = Service(a=[OSError()])

    async def task(context):
        async def fall_back():
            await asyncio.gather(*(context.astep(name, int) for name in "IM"))

        async for name in context.aeach("names", NAMES, retry_failed=True):
            try:
                await context.astep(name, service, name)
            except OSError:
                await context.astep("fallback", fall_back)
        check(True)

    with pytest.raises(JobFailed, match="had handled an error of its step 'a'"):
        finish(task, max_attempts=2)
    assert service.calls == NAMES


@pytest.mark.parametrize("pause", [0, 60])
def test_second_call_of_a_loop_enters_the_failed_items_again(pause):
    service = Service(a=[OSError()], c=[KeyError()])

    def task(context):
        for turn in range(2):
            failed = []
            with suppress(KeyError):
                for name in each(context):
                    context.step(f"audit:{name}", int)
                    if fails(context, service, name):
                        failed.append(name)
                return failed
            context.sleep(f"pause:{turn}", pause)

    assert finish(task) == ["a"]
    assert "".join(service.calls) == "abccde"


@pytest.mark.parametrize("raises_error", [False, True])
def test_false_settles_an_error_unless_the_task_raises_it(raises_error):
    service = Service(a=[OSError()])

    def task(context):
        errors = []
        for name in context.each("names", NAMES, retry_failed=False):
            try:
                context.step(name, service, name)
            except OSError as error:
                errors.append(error)
        if errors:
            raise RuntimeError from (errors[0] if raises_error else None)

    finish(task, max_attempts=2)
    assert "".join(service.calls) == ("abcdea" if raises_error else "abcde")


@pytest.mark.parametrize("retry_failed", [None, False])
def test_item_is_finished_after_one_caught_and_one_retried_error(retry_failed):
    service, visits = Service(card=[OSError()], invoice=[OSError()]), []

    def task(context):
        for name in context.each("names", ["a"], retry_failed=retry_failed):
            visits.append(name)
            try:
                context.step("card", service, "card")
            except OSError:
                context.step("invoice", service, "invoice")
        context.sleep("term", 60)

    finish(task, max_attempts=2)
    assert visits == ["a", "a"]


@pytest.mark.parametrize("method", ["each", "aeach"])
@pytest.mark.parametrize("value", ["False", 1, OSError])
def test_invalid_argument_is_rejected_by_the_call(method, value):
    def task(context):
        getattr(context, method)("names", NAMES, retry_failed=value)

    with pytest.raises(JobFailed, match="TypeError: retry_failed must be True or"):
        finish(task)


@pytest.mark.server
def test_loop_is_refused_in_a_transaction():
    service = Service()

    def task(context):
        with transaction.atomic():
            collect(context, service)

    with pytest.raises(JobFailed, match="a transaction is open"):
        finish(task)
    assert service.calls == []
