"""Tests of tasks that collect the failures of a loop's items, and raise after the loop."""

from collections import Counter
from contextlib import nullcontext, suppress
from functools import partial
from itertools import islice

import pytest

from django_leasequeue import Snooze
from django_leasequeue.exceptions import JobFailed
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_shutdown
from tests.models import Effect
from tests.support.long_work import Service, create_rows, finish, job_of

NAMES = list("abcde")
FAULTS = pytest.mark.parametrize(
    "fault",
    [
        nullcontext,
        partial(simulate_shutdown, after="d"),
        partial(simulate_crash, after="d"),
        partial(simulate_shutdown, after="names", times=3),
    ],
    ids=["none", "shutdown", "crash", "shutdowns"],
)


def list_failures(context, service):
    failed = []
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except KeyError:
            continue
        except OSError:
            failed.append(name)
    if failed:
        raise RuntimeError(failed)


def count_failures(context, service):
    failed = 0
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except OSError:
            failed += 1
    if failed > 0:
        raise Snooze(60)


def set_a_flag(context, service):
    has_failed = False
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except OSError:
            has_failed = True
    if has_failed:
        raise RuntimeError


def keep_the_last_error(context, service):
    last = None
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except OSError as error:
            last = error
    if last is not None:
        raise last


def nest_loops(context, service):
    failed = {}
    for chunk in context.each("names", ["ab", "cd", "e"]):
        for name in context.each(f"chunk:{chunk}", list(chunk)):
            try:
                context.step(name, service, name)
            except OSError as error:
                failed.setdefault(str(error), []).append(name)
    if failed:
        raise RuntimeError(failed)


def try_step(context, service, name):
    try:
        context.step(name, service, name)
    except OSError:
        return False
    return True


def catch_in_a_helper(context, service):
    failed = []
    for name in context.each("names", NAMES):
        if not try_step(context, service, name):
            failed.append(name)
    if failed:
        raise RuntimeError(failed)


@FAULTS
@pytest.mark.parametrize(
    "loop",
    [
        list_failures,
        count_failures,
        set_a_flag,
        keep_the_last_error,
        nest_loops,
        catch_in_a_helper,
    ],
)
def test_failed_steps_are_retried_despite_an_interruption(loop, fault, caplog):
    service = Service(a=[OSError()], c=[OSError()])

    def task(context):
        loop(context, service)

    with fault():
        finish(task, max_attempts=2)
    assert "".join(service.calls) == "abcdeac"
    assert "Keep totals" not in caplog.text


@FAULTS
def test_error_with_a_fallback_is_retried_only_once_the_exception_is_collected(fault):
    service, mails, describe = Service(a=[OSError()], c=[OSError()]), Service(), str

    def task(context):
        failed = {}
        for name in context.each("names", NAMES):
            try:
                context.step(name, service, name)
            except OSError as error:
                context.step(f"mail:{name}", mails, name)
                failed[name] = describe(error) if describe else error
        if failed:
            raise RuntimeError(failed)

    with job_of(task, max_attempts=2) as job:
        with pytest.raises(JobFailed, match="had handled an error"), fault():
            run_jobs(through=3600)
        assert service.calls == NAMES
        describe = None
        job.resume(keep_steps=True)
        run_jobs(through=3600)
        job.wait()
    assert "".join(service.calls) == "abcdeac"
    assert mails.calls == ["a", "c"]


@FAULTS
def test_tolerated_error_is_not_retried_because_of_another_total(fault):
    cards = Service(a=[OSError()], A=[OSError()], c=[OSError()])

    def task(context):
        failed, paid = [], 0
        for name in context.each("names", NAMES):
            if any(try_step(context, cards, card) for card in (name, name.upper())):
                paid += 1
            else:
                failed.append(name)
        if failed:
            raise RuntimeError(failed)

    with fault():
        finish(task, max_attempts=2)
    assert "".join(cards.calls) == "aAbcCdea"


@FAULTS
def test_step_with_a_fallback_is_not_retried_with_its_failed_item(fault):
    cards, shipping = Service(a=[KeyError()]), Service(a=[OSError()])

    def task(context):
        failed = []
        for name in context.each("names", NAMES):
            try:
                context.step(name, cards, name)
            except KeyError:
                try:
                    context.step(f"invoice:{name}", str)
                except OSError:
                    failed.append(name)
            if not try_step(context, lambda step: shipping(step[-1]), f"ship:{name}"):
                failed.append(name)
        if failed:
            raise RuntimeError(failed)

    with fault():
        finish(task, max_attempts=2)
    assert (cards.calls, shipping.calls) == (NAMES, [*NAMES, "a"])


@FAULTS
def test_async_loop(fault):
    service = Service(a=[OSError()], c=[OSError()])

    async def task(context):
        failed = []
        async for name in context.aeach("names", NAMES):
            try:
                await context.astep(name, service, name)
            except OSError:
                failed.append(name)
        if failed:
            raise RuntimeError(failed)

    with fault():
        finish(task, max_attempts=2)
    assert "".join(service.calls) == "abcdeac"


@FAULTS
def test_continuing_repeats_only_the_collected_failures(fault):
    service = Service(a=[KeyError()], b=[OSError()])

    def task(context):
        list_failures(context, service)

    with job_of(task) as job:
        with pytest.raises(JobFailed), fault():
            run_jobs()
        job.resume(keep_steps=True)
        run_jobs()
    assert "".join(service.calls) == "abcdeb"
    assert not job.steps.filter(name__startswith="failed")


def test_counted_failures_are_retried_although_the_loop_has_slept():
    service = Service(a=[OSError()])

    def task(context):
        failed = 0
        for name in context.each("names", NAMES):
            try:
                context.step(name, service, name)
            except OSError:
                failed += 1
            context.sleep(name, 1)
        if failed:
            raise RuntimeError

    finish(task, max_attempts=2)
    assert "".join(service.calls) == "abcdea"


def use_no_step(context, service):
    failed = []
    for name in context.each("names", NAMES):
        try:
            service(name)
        except OSError:
            failed.append(name)
    if failed:
        raise RuntimeError


def tolerate_some(context, service):
    stats = {"failed": 0}
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except OSError:
            stats["failed"] += 1
            service("report")
    if stats["failed"] > 100:
        raise RuntimeError


def loop_over_the_failures(context, service):
    failed = []
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except OSError:
            failed.append(name)
    for name in failed:
        context.step(f"again:{name}", service, name)


def return_a_value(context, service):
    def call(name):
        with suppress(OSError):
            return service(name) or "ok"

    failed = 0
    for name in context.each("names", NAMES):
        if not context.step(name, call, name):
            failed += 1
    if failed:
        raise RuntimeError


def snooze_after_a_fallback(context, service):
    failed = []
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except OSError:
            context.step(f"report:{name}", service, "report")
            failed.append(name)
    if failed:
        raise Snooze(60)


def use_chunks(context, service):
    failed = []
    for first, second in context.each("names", NAMES[:4], chunk_size=2):
        try:
            service(second)
            context.step(first, service, first)
        except OSError:
            failed.append(first)
    if failed:
        raise RuntimeError


@pytest.mark.parametrize(
    ("loop", "errors"),
    [
        (use_no_step, 0),
        (use_chunks, 0),
        (tolerate_some, 0),
        (tolerate_some, 1),
        (loop_over_the_failures, 0),
    ],
)
def test_other_ways_to_collect_failures_warn_and_repeat_nothing(loop, errors):
    service = Service(a=[OSError()] * errors)

    def task(context):
        loop(context, service)

    warning = pytest.warns(Warning, match="lacks the failures")
    with warning, simulate_shutdown(after="names"):
        finish(task)
    assert set(Counter(service.calls).values()) == {1}


@pytest.mark.filterwarnings("ignore:.*lacks the failures")
@pytest.mark.parametrize(
    "loop", [use_no_step, return_a_value, snooze_after_a_fallback, use_chunks]
)
def test_failure_that_cannot_be_replayed_stops_the_job_after_the_loop(loop):
    service = Service(a=[OSError()])

    def task(context):
        loop(context, service)
        service("purge")

    with job_of(task, max_attempts=3) as job:
        failure = pytest.raises(JobFailed, match=r"can't retry.* index 0\.")
        with failure, simulate_shutdown(after="names"):
            run_jobs(through=3600)
        assert "d" in service.calls and "purge" not in service.calls
        job.resume(keep_steps=True)
        run_jobs()
    assert service.calls[-1] == "purge"
    assert set(Counter(service.calls).values()) == {1}


@pytest.mark.filterwarnings("ignore:.*lacks the failures")
def test_lost_failure_stops_the_job_although_a_deploy_adds_retry_failed():
    def task(context):
        if context.fence[1] == 1:
            use_chunks(context, Service(a=[OSError()]))
        for _ in context.each("names", NAMES[:4], chunk_size=2, retry_failed=True):
            pass

    failure = pytest.raises(JobFailed, match=r"can't retry.* index 0\.")
    with failure, simulate_shutdown(after="names"):
        finish(task)


def test_lost_failure_of_an_inner_loop_lets_the_outer_loop_finish():
    service = Service()

    async def task(context):
        failed = []
        async for chunk in context.aeach("chunks", ["ab", "cd"]):
            async for name in context.aeach(chunk, list(chunk)):
                await context.astep(name, service, name)
                if name == "a":
                    failed.append(name)
        if failed:
            raise RuntimeError

    failure = pytest.raises(JobFailed, match="'chunks' had failures")
    with failure, simulate_shutdown(after="a"):
        finish(task)
    assert service.calls == [*"abcd"]


def test_job_succeeds_if_the_task_catches_the_error_for_its_failures():
    service = Service(a=[OSError()])

    def task(context):
        try:
            return_a_value(context, service)
        except RuntimeError:
            context.step("alert", service, "alert")
        context.sleep("pause", 1)

    finish(task)
    assert service.calls == [*NAMES, "alert"]


@pytest.mark.parametrize("in_task", [True, False])
def test_only_the_task_can_suppress_a_lost_failure(in_task):
    def task(context):
        service = Service(a=[OSError()])
        if in_task:
            with suppress(RuntimeError):
                return_a_value(context, service)
        else:
            return_a_value(context, service)

    with suppress(JobFailed), job_of(task) as job, simulate_shutdown(after="b"):
        run_jobs()
    job.refresh_from_db()
    assert job.status == ("succeeded" if in_task else "failed")


def test_failure_of_an_earlier_round_does_not_stop_the_next():
    def task(context):
        for day in range(2):
            context.sleep(f"wait:{day}", 60)
            declined = []
            for name in context.each(f"round:{day}", NAMES):
                if not day:
                    declined.append(name)
        if declined:
            raise RuntimeError
        return "paid"

    assert finish(task) == "paid"


@pytest.mark.filterwarnings("ignore:.*'timeouts' lacks the failures")
def test_second_kind_of_failure_is_retried_too():
    service = Service(a=[OSError()], c=[TimeoutError()], d=[TimeoutError()])

    def task(context):
        failed, timeouts = [], 0
        for name in context.each("names", NAMES):
            try:
                context.step(name, service, name)
            except TimeoutError:
                timeouts += 1
            except OSError:
                failed.append(name)
        if timeouts > 1:
            raise RuntimeError("The service is down.")
        if failed:
            raise RuntimeError(failed)

    finish(task, max_attempts=2)
    assert "".join(service.calls) == "abcdeacd"


def test_retry_that_skips_failed_rows_names_them():
    def task(context):
        failed = []
        for row in context.each("rows", Effect.objects.all()):
            if row.name != "b":
                failed.append(row)
        if failed:
            raise RuntimeError

    create_rows("abc")
    a, _, c = Effect.objects.order_by("pk")
    with pytest.raises(JobFailed, match=rf"include: pk {a.pk}, pk {c.pk}\."):
        finish(task, max_attempts=2)


@pytest.mark.filterwarnings("ignore:.*lacks the failures")
def test_chunk_that_the_retry_repairs_does_not_fail_the_job():
    service = Service(a=[OSError()])

    def task(context):
        use_chunks(context, service)

    finish(task, max_attempts=2)
    assert service.calls.count("a") == 2


def test_job_succeeds_if_the_task_would_not_have_raised():
    def check(context, is_strict):
        unpaired, balance, odd, skipped = set(), 0, [], []
        for number in context.each("numbers", [1, -1]):
            balance += number
            if number > 0:
                unpaired.add(number)
                odd.append(number)
                skipped.append(number)
            else:
                unpaired.discard(-number)
        if unpaired:
            raise RuntimeError
        if balance != 0:
            raise RuntimeError
        if is_strict:
            odd.sort()
            if odd:
                raise RuntimeError
        else:
            return
        if skipped:
            raise RuntimeError

    def task(context):
        check(context, is_strict=False)
        context.sleep("pause", 1)
        return "done"

    assert finish(task) == "done"


@pytest.mark.filterwarnings("ignore:.*'found' lacks the failures")
def test_other_totals_repeat_no_item():
    visits = Counter()

    def task(context):
        sent, declined, left, found = 0, [], set(NAMES), []
        for name in context.each("names", NAMES):
            visits[name] += 1
            try:
                context.step(name, Service(a=[KeyError()]), name)
            except KeyError:
                declined.append(name)
            if name:
                sent += 1
                left.discard(name)
                found.append(name)
        if found:
            raise Snooze(1)
        if sent > 100:
            raise RuntimeError(declined)
        left.clear()
        if left:
            raise RuntimeError

    with simulate_shutdown(after="d"):
        finish(task)
    assert visits == Counter(NAMES)


def test_watching_variables_evaluates_no_queryset():
    async def task(context):
        rows = []
        async for name in context.aeach("names", NAMES):
            rows = Effect.objects.filter(name=name)
        return await rows.acount()

    assert finish(task) == 0


def test_failures_of_a_later_loop_do_not_continue_a_slice():
    service = Service(x=[OSError()])

    def task(context):
        for name in islice(context.each("first", NAMES, retry_failed=True), 2):
            context.step(name, service, name)
        for name in context.each("second", ["x"], retry_failed=True):
            context.step(name, service, name)

    finish(task, max_attempts=2)
    assert "".join(service.calls) == "abxx"
