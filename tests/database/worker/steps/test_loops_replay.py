"""Tests that an interrupted loop visits the same items as an uninterrupted one."""

import contextlib
from datetime import date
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
from django_leasequeue.testing import simulate_crash, simulate_shutdown
from django_leasequeue.worker.steps import loop_sources
from tests.models import Effect
from tests.support.long_work import (
    Record,
    Service,
    create_rows,
    finish,
    job_of,
    outcomes,
)

pytestmark = [pytest.mark.server, pytest.mark.django_db]
UNMARKED = Effect.objects.exclude(pid=7)


def mark(effect):
    Effect.objects.filter(pk=effect.pk).update(pid=7)


def count_marked():
    return Effect.objects.filter(pid=7).count()


class Enough(Exception):
    pass


def leave_after_a_bare_effect(context):
    def award(effect):
        mark(effect)
        raise Enough

    with contextlib.suppress(Enough):
        context.each("rows", UNMARKED, award)
    context.sleep("pause", 60)


def leave_after_a_step(context):
    def award(effect):
        if effect.pid != 7:
            context.step(f"mark:{effect.pk}", mark, effect)
            raise Enough

    with contextlib.suppress(Enough):
        context.each("rows", Effect.objects.all(), award)
    context.sleep("pause", 60)


async def leave_in_a_coroutine(context):
    async def award(effect):
        if effect.pid != 7:
            await context.astep(f"mark:{effect.pk}", mark, effect)
            raise Enough

    with contextlib.suppress(Enough):
        await context.aeach("rows", Effect.objects.all(), award)
    await context.asleep("pause", 60)


@pytest.mark.parametrize(
    "task", [leave_after_a_bare_effect, leave_after_a_step, leave_in_a_coroutine]
)
def test_leaving_early_stays_decided(task):
    create_rows("abc")
    finish(task)
    assert count_marked() == 1


def test_loop_continues_if_its_function_snoozes():
    def mark_some(context):
        budget = iter(range(2))

        def mark_one(effect):
            if next(budget, None) is None:
                raise Snooze(1)
            mark(effect)

        context.each("rows", UNMARKED, mark_one)

    create_rows("abcde")
    finish(mark_some)
    assert count_marked() == 5


def test_loop_continues_after_a_caught_error_outside_of_steps():
    service = Service(b=[OSError()])

    def send_all(context):
        for n in range(2):
            with contextlib.suppress(OSError):
                return context.each("names", [*"abc"], service)
            context.sleep(f"pause:{n}", 60)

    finish(send_all)
    assert service.calls == [*"abbc"]


@pytest.mark.parametrize("rows", [UNMARKED, UNMARKED.distinct()])
def test_begun_item_is_finished_although_its_row_no_longer_matches(rows):
    service = Service()

    def ship(context):
        def handle_effect(effect):
            context.step(f"mark:{effect.name}", mark, effect)
            if effect.name == "a":
                context.sleep("pause", 60)
            context.step(effect.upper, service, effect.upper)

        context.each("rows", rows.annotate(upper=Upper("name")), handle_effect)

    create_rows("abcd")
    with simulate_crash(after="mark:c"):
        finish(ship)
    assert service.calls == [*"ABCD"]


def test_item_without_steps_is_left_out_once_its_row_no_longer_matches():
    service = Service()

    def throttled(context):
        def handle_effect(effect):
            service(effect.name)
            mark(effect)
            context.sleep(f"pause:{effect.pk}", 60)

        context.each("rows", UNMARKED, handle_effect)

    create_rows("abc")
    finish(throttled)
    assert service.calls == [*"abc"]


def test_deleted_row_is_skipped_with_a_warning(caplog):
    def purge(context):
        def handle_effect(effect):
            context.step(f"delete:{effect.name}", effect.delete)
            context.sleep(f"pause:{effect.name}", 60)

        context.each("rows", UNMARKED, handle_effect)

    create_rows("ab")
    finish(purge)
    assert not Effect.objects.exists() and "row that was deleted" in caplog.text


def test_chunk_has_the_same_rows_after_a_sleep():
    service = Service()

    def export(context):
        def handle_chunk(chunk):
            context.step(f"mark:{chunk[0].pk}", mark, chunk[0])
            context.sleep(f"pause:{chunk[0].pk}", 60)
            context.step(
                "".join(effect.name for effect in chunk),
                service,
                "".join(effect.name for effect in chunk),
            )

        context.each("rows", UNMARKED, handle_chunk, chunk_size=2)

    create_rows("abcde")
    finish(export)
    assert service.calls == ["ab", "cd", "e"]
    assert Job.objects.get().progress["done"] == 5


def test_job_fails_if_the_first_row_of_a_begun_chunk_was_deleted():
    def redeem(context):
        def redeem_chunk(chunk):
            context.step(f"redeem:{chunk[0].pk}", chunk[0].delete)
            context.sleep("pause", 60)

        context.each("rows", UNMARKED, redeem_chunk, chunk_size=2)

    create_rows("ab")
    with pytest.raises(JobFailed, match="a row again that was deleted"):
        finish(redeem)


def test_shifted_objects_fail_the_job():
    def close_days(context):
        days = [SimpleNamespace(day=context.fence[1] + n) for n in range(3)]
        context.each("days", days, repr)

    with (
        simulate_shutdown(after="days"),
        pytest.raises(JobFailed, match="other positions"),
    ):
        finish(close_days)


@pytest.mark.parametrize(("others", "key"), [([{"valid": True}], "name"), ([], "id")])
def test_retry_gets_an_item_that_was_corrected(others, key):
    def send_all(context):
        def handle_user(user):
            assert user["valid"]

        context.each(
            "users", [*others, {key: 7, "valid": context.attempt > 1}], handle_user
        )
        return context.attempt

    assert finish(send_all, max_attempts=2) == 2


def test_shutdown_loses_no_item_of_a_chunk():
    chunks = Record()

    def export(context):
        def handle_chunk(chunk):
            chunks.append(chunk)

        context.each("rows", range(7), handle_chunk, chunk_size=3)

    with simulate_shutdown(after="rows", times=2):
        finish(export)
    assert chunks == [[0, 1, 2], [3, 4, 5], [6]]


@pytest.mark.parametrize("options", [{"batch_size": 2}, {"chunk_size": 2}])
def test_rows_that_came_later_are_not_visited_whatever_their_keys(options, monkeypatch):
    monkeypatch.setattr(loop_sources, "KEYS_PER_PAGE", 3)
    seen = Record()

    def create(keys):
        Session.objects.bulk_create(Session(key, "", timezone.now()) for key in keys)

    def renew(context):
        def handle_item(item):
            for row in item if "chunk_size" in options else [item]:
                seen.append(row.pk)
                create(f"{row.pk}{n}" for n in range(3))
                Session.objects.filter(pk="f").update(session_data="left")

        context.each(
            "rows", Session.objects.filter(session_data=""), handle_item, **options
        )

    create("abcdefghij")
    with simulate_shutdown(after="rows", times=3):
        finish(renew)
    assert seen == [*"abcdeghij"]


@pytest.mark.parametrize(
    "build", [lambda n: date(2049, 1, n), lambda n: (n, {"at": n / 2})]
)
def test_list_keeps_the_items_that_it_began_with(build, monkeypatch):
    monkeypatch.setattr(loop_sources, "BYTES_PER_PAGE", 30)
    seen = Record()

    def close_days(context):
        def handle_day(day):
            seen.append(day)

        context.each(
            "days", [build(context.fence[1] + n) for n in range(3)], handle_day
        )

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

            def handle_effect(effect):
                context.sleep(effect.name, 60 * (effect.name == "b"))
                mark(effect)

            context.each("rows", UNMARKED, handle_effect)

    create_rows("abc")
    with job_of(backfill):
        assert outcomes() == ["snoozed"]
        job = Job.objects.get()
        assert job.progress["total"] is None and "at 1 of ? in" in str(job.why())
        assert outcomes(through=61) == ["succeeded"] and count_marked() == 3


def test_loop_releases_its_job_before_the_timeout(monkeypatch):
    seen, now = Record(), clock.now
    monkeypatch.setattr(clock, "now", lambda: now() + 30 * len(seen))

    def slow(context):
        def handle_n(n):
            seen.append(n)

        context.each("items", range(5), handle_n)

    with job_of(slow, timeout=100):
        assert outcomes() == ["given back", "given back", "succeeded"]
    assert seen == [0, 1, 2, 3, 4]
