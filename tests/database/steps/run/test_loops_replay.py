"""Tests that an interrupted loop visits the same items as an uninterrupted one."""

import contextlib
from datetime import date
from itertools import islice
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.contrib.sessions.models import Session
from django.db import OperationalError
from django.db.models import QuerySet
from django.db.models.functions import Upper
from django.utils import timezone

from django_leasequeue import Snooze, clock
from django_leasequeue.exceptions import JobFailed
from django_leasequeue.models import Job
from django_leasequeue.steps.run import loop_sources
from django_leasequeue.testing import simulate_crash, simulate_shutdown
from tests.models import Effect
from tests.support.long_work import Service, create_rows, finish, job_of, outcomes

pytestmark = [pytest.mark.server, pytest.mark.django_db]
UNMARKED = Effect.objects.exclude(pid=7)


def mark(effect):
    Effect.objects.filter(pk=effect.pk).update(pid=7)


def count_marked():
    return Effect.objects.filter(pid=7).count()


def mark_in_the_body(context):
    for effect in context.each("rows", UNMARKED):
        mark(effect)
        Effect.objects.create(name="prize")
        break
    context.sleep("pause", 60)
    assert Effect.objects.filter(name="prize").count() == 1


def skip_marked_rows(context):
    for effect in context.each("rows", Effect.objects.all()):
        if effect.pid != 7:
            context.step(f"mark:{effect.pk}", mark, effect)
            break
    context.sleep("pause", 60)


def take_a_slice(context):
    for effect in islice(context.each("rows", UNMARKED), 1):
        mark(effect)
    context.sleep("pause", 60)


def break_through_a_generator(context):
    for effect in (row for row in context.each("rows", UNMARKED)):
        mark(effect)
        break
    context.sleep("pause", 60)


def return_the_row(context):
    def find():
        for effect in context.each("rows", UNMARKED):
            if effect.name == "b":
                return effect

    context.step("mark", mark, winner := find())
    context.sleep("pause", 60)
    assert winner.name == "b"


async def break_in_a_coroutine(context):
    async for effect in context.aeach("rows", Effect.objects.all()):
        if effect.pid != 7:
            await context.astep(f"mark:{effect.pk}", mark, effect)
            break
    await context.asleep("pause", 60)


@pytest.mark.parametrize(
    "task",
    [
        mark_in_the_body,
        skip_marked_rows,
        return_the_row,
        take_a_slice,
        break_through_a_generator,
        break_in_a_coroutine,
    ],
)
def test_break_stays_decided(task):
    create_rows("abc")
    finish(task)
    assert count_marked() == 1


def test_break_that_depends_on_a_counter_fails_before_another_step():
    def mark_two(context):
        for count, effect in enumerate(context.each("rows", UNMARKED)):
            if count == 2:
                break
            context.step(f"mark:{effect.pk}", mark, effect)
        context.sleep("pause", 60)

    create_rows("abcde")
    with pytest.raises(JobFailed, match="Decide on `break` in a step"):
        finish(mark_two)
    assert count_marked() == 2


def test_loop_continues_if_the_task_leaves_it_in_order_to_snooze():
    def mark_some(context):
        for count, effect in enumerate(context.each("rows", UNMARKED)):
            if count == 2:
                break
            mark(effect)
        else:
            return
        context.step("log", int)
        raise Snooze(1)

    create_rows("abcde")
    finish(mark_some)
    assert count_marked() == 5


def test_loop_continues_after_a_caught_error_outside_of_steps():
    service = Service(b=[OSError()])

    def send_all(context):
        for n in range(2):
            with contextlib.suppress(OSError):
                for name in context.each("names", [*"abc"]):
                    service(name)
                return
            context.sleep(f"pause:{n}", 60)

    finish(send_all)
    assert service.calls == [*"abbc"]


@pytest.mark.parametrize("rows", [UNMARKED, UNMARKED.distinct()])
def test_begun_item_is_finished_although_its_row_no_longer_matches(rows):
    service = Service()

    def ship(context):
        for effect in context.each("rows", rows.annotate(upper=Upper("name"))):
            context.step(f"mark:{effect.name}", mark, effect)
            if effect.name == "a":
                context.sleep("pause", 60)
            context.step(effect.upper, service, effect.upper)

    create_rows("abcd")
    with simulate_crash(after="mark:c"):
        finish(ship)
    assert service.calls == [*"ABCD"]


def test_item_without_steps_is_left_out_once_its_row_no_longer_matches():
    service = Service()

    def throttled(context):
        for effect in context.each("rows", UNMARKED):
            service(effect.name)
            mark(effect)
            context.sleep(f"pause:{effect.pk}", 60)

    create_rows("abc")
    finish(throttled)
    assert service.calls == [*"abc"]


def test_deleted_row_is_skipped_with_a_warning(caplog):
    def purge(context):
        for effect in context.each("rows", UNMARKED):
            context.step(f"delete:{effect.name}", effect.delete)
            context.sleep(f"pause:{effect.name}", 60)

    create_rows("ab")
    finish(purge)
    assert not Effect.objects.exists() and "row that was deleted" in caplog.text


@pytest.mark.parametrize("in_step", [False, True])
def test_run_that_loses_a_total_warns(in_step, caplog):
    def add_up(context):
        total, numbers, unchanged = 0, [], 0
        for n in context.each("numbers", [1, 2]):
            total += n + unchanged
            numbers.append(n)

    def report(context):
        context.step("total", add_up, context) if in_step else add_up(context)
        context.sleep("pause", 60)

    finish(report)
    assert ("these variables: numbers, total. Keep" in caplog.text) is not in_step


def test_chunk_has_the_same_rows_after_a_sleep():
    service = Service()

    def export(context):
        for chunk in context.each("rows", UNMARKED, chunk_size=2):
            context.step(f"mark:{chunk[0].pk}", mark, chunk[0])
            context.sleep(f"pause:{chunk[0].pk}", 60)
            context.step(
                "".join(effect.name for effect in chunk),
                service,
                "".join(effect.name for effect in chunk),
            )

    create_rows("abcde")
    finish(export)
    assert service.calls == ["ab", "cd", "e"]
    assert Job.objects.get().progress["done"] == 5


@pytest.mark.parametrize("chunk_size", [None, 2])
def test_job_fails_if_a_deleted_row_could_change_its_path(chunk_size):
    def redeem(context):
        for item in context.each("rows", UNMARKED, chunk_size=chunk_size):
            context.step("redeem", (item[0] if chunk_size else item).delete)
            break
        context.sleep("pause", 60)

    create_rows("ab")
    with pytest.raises(JobFailed, match="a row again that was deleted"):
        finish(redeem)


def test_shifted_objects_fail_the_job():
    def close_days(context):
        days = [SimpleNamespace(day=context.fence[1] + n) for n in range(3)]
        all(context.each("days", days))

    with (
        simulate_shutdown(after="days"),
        pytest.raises(JobFailed, match="other positions"),
    ):
        finish(close_days)


@pytest.mark.parametrize(("others", "key"), [([{"valid": True}], "name"), ([], "id")])
def test_retry_gets_an_item_that_was_corrected(others, key):
    def send_all(context):
        for user in context.each(
            "users", [*others, {key: 7, "valid": context.attempt > 1}]
        ):
            assert user["valid"]
        return context.attempt

    assert finish(send_all, max_attempts=2) == 2


def test_shutdown_loses_no_item_of_a_chunk():
    chunks = []

    def export(context):
        for chunk in context.each("rows", range(7), chunk_size=3):
            chunks.append(chunk)

    with simulate_shutdown(after="rows", times=2):
        finish(export)
    assert chunks == [[0, 1, 2], [3, 4, 5], [6]]


@pytest.mark.parametrize("options", [{"batch_size": 2}, {"chunk_size": 2}])
def test_rows_that_came_later_are_not_visited_whatever_their_keys(options, monkeypatch):
    monkeypatch.setattr(loop_sources, "KEYS_PER_PAGE", 3)
    seen = []

    def create(keys):
        Session.objects.bulk_create(Session(key, "", timezone.now()) for key in keys)

    def renew(context):
        for item in context.each(
            "rows", Session.objects.filter(session_data=""), **options
        ):
            for row in item if "chunk_size" in options else [item]:
                seen.append(row.pk)
                create(f"{row.pk}{n}" for n in range(3))
                Session.objects.filter(pk="f").update(session_data="left")

    create("abcdefghij")
    with simulate_shutdown(after="rows", times=3):
        finish(renew)
    assert seen == [*"abcdeghij"]


@pytest.mark.parametrize(
    "build", [lambda n: date(2049, 1, n), lambda n: (n, {"at": n / 2})]
)
def test_list_keeps_the_items_that_it_began_with(build, monkeypatch):
    monkeypatch.setattr(loop_sources, "BYTES_PER_PAGE", 30)
    seen = []

    def close_days(context):
        for day in context.each(
            "days", [build(context.fence[1] + n) for n in range(3)]
        ):
            seen.append(day)

    with simulate_shutdown(after="days", times=2):
        finish(close_days)
    assert seen == [build(n) for n in (1, 2, 3)]


@pytest.mark.parametrize("problem", ["timeout", "slow"])
def test_loop_runs_without_a_total(problem, monkeypatch):
    def backfill(context):
        with monkeypatch.context() as patch:
            patch.setattr(loop_sources, "MAX_COUNT_SECONDS", 0)
            patch.setattr(
                QuerySet,
                "count",
                Mock(side_effect=[OperationalError if problem == "timeout" else 1000]),
            )
            for effect in context.each("rows", UNMARKED):
                context.sleep(effect.name, 60 * (effect.name == "b"))
                mark(effect)

    create_rows("abc")
    with job_of(backfill):
        assert outcomes() == ["snoozed"]
        job = Job.objects.get()
        assert job.progress["total"] is None and "at 1 of ? in" in str(job.why())
        assert outcomes(through=61) == ["succeeded"] and count_marked() == 3


def test_loop_releases_its_job_before_the_timeout(monkeypatch):
    seen, now = [], clock.now
    monkeypatch.setattr(clock, "now", lambda: now() + 30 * len(seen))

    def slow(context):
        for n in context.each("items", range(5)):
            seen.append(n)

    with job_of(slow, timeout=100):
        assert outcomes() == ["given back", "given back", "succeeded"]
    assert seen == [0, 1, 2, 3, 4]
