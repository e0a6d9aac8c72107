"""Tests for context.each()."""

import contextlib
import weakref
from math import inf
from unittest.mock import Mock
from uuid import UUID

import pytest
from django.contrib.auth.models import Group, User
from django.db import DatabaseError, connection, models, transaction
from django.db.models.functions import RowNumber
from django.test.utils import isolate_apps

from django_leasequeue import Snooze
from django_leasequeue.exceptions import JobFailed
from django_leasequeue.models import Job, Step
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_shutdown
from django_leasequeue.worker.steps import loops
from tests.models import Effect
from tests.support.job_rows import row
from tests.support.long_work import (
    Record,
    copied_rows,
    create_rows,
    job_of,
    outcomes,
    run_until_failure,
)
from tests.support.tasks import long_tasks as tasks
from tests.support.token_guard import require_lease_token
from tests.support.workers import expire_leases

pytestmark = [pytest.mark.server, pytest.mark.django_db]
loop_tasks = pytest.mark.parametrize(
    "task", [tasks.copy_rows, tasks.acopy_rows], ids=["sync", "async"]
)


@pytest.fixture(autouse=True)
def save_only_after_batches(settings, monkeypatch):
    settings.LEASEQUEUE = tasks.SETTINGS
    monkeypatch.setattr(loops, "SAVE_INTERVAL_SECONDS", inf)


def visit(items, body=lambda context, item: None, **options):
    """Run a loop in batches of two, with its retries. Return the items that it has begun."""
    seen = Record()

    def loop(context):
        def handle_item(item):
            seen.append(item)
            body(context, item)

        context.each("items", items, handle_item, batch_size=2)

    with job_of(loop, **options):
        run_jobs(through=3600)
    return seen


@loop_tasks
def test_shutdowns_repeat_nothing_and_use_no_attempt(task):
    create_rows("abcde")
    job = task.dispatch().job
    with simulate_shutdown(after="rows", times=3), require_lease_token():
        runs = run_jobs()
    assert [run.word for run in runs] == 3 * ["given back"] + ["succeeded"]
    assert [run.job.progress for run in runs] == [
        {"done": done, "total": 5, "text": "rows"} for done in (1, 2, 3, 5)
    ]
    assert (copied_rows(), row(job)["attempts"], Step.objects.count()) == (
        "abcde",
        1,
        1,
    )


@loop_tasks
@pytest.mark.parametrize(("point", "expected"), [("rows", "aabc"), ("run", "abc")])
def test_simulated_crash_repeats_only_unstored_items(task, point, expected):
    create_rows("abc")
    task.dispatch()
    with simulate_crash(after=point):
        run_jobs()
    assert copied_rows() == expected


@pytest.mark.parametrize("items", [[3, None, 3], ("a", "b"), range(9, 0, -2)])
def test_sequence_resumes_by_index(items):
    with simulate_shutdown(after="items"):
        assert visit(items) == list(items)


@pytest.mark.parametrize("items", [[], Effect.objects, Effect.objects.none()])
def test_empty_loop(items):
    assert visit(items) == []


@pytest.mark.parametrize("error", [KeyError(), Snooze(1)])
def test_exception_repeats_only_its_item(error):
    def body(context, item):
        if item == 3 and context.fence[1] == 1:
            raise error

    assert visit(range(5), body, max_attempts=2) == [0, 1, 2, 3, 3, 4]


def test_async_exception_repeats_only_its_item():
    seen = Record()

    async def loop(context):
        async def handle_item(item):
            seen.append(item)
            assert seen != [0, 1]

        await context.aeach("items", range(3), handle_item)

    with job_of(loop, max_attempts=2):
        run_jobs(through=3600)
    assert seen == [0, 1, 1, 2]


def test_failure_to_store_the_last_position_keeps_the_error(monkeypatch, caplog):
    def body(context, item):
        if item == 1:
            monkeypatch.setattr(loops, "advance_loop", Mock(side_effect=DatabaseError))
            raise KeyError

    with pytest.raises(JobFailed, match="KeyError"):
        visit(range(2), body)
    assert "steps and loops was not stored" in caplog.text


def test_failure_to_store_the_position_does_not_skip_a_sleep(monkeypatch, caplog):
    def body(context, item):
        if item == 1:
            monkeypatch.setattr(loops, "advance_loop", Mock(side_effect=DatabaseError))
            with contextlib.suppress(Exception):
                context.sleep("trial", tasks.DAY)
            Effect.objects.create()

    visit(range(2), body)
    assert not Effect.objects.exists() and Job.objects.get().attempts == 0
    assert "steps and loops was not stored" in caplog.text


def test_counts_are_reported_whatever_the_order_of_the_stored_keys():
    visit(range(3))
    position = Step.objects.get().result | {"key": ',"done":9'}
    # A YAML fixture sorts the keys.
    Step.objects.update(result=dict(sorted(position.items())))
    [event] = [e for e in Job.objects.get().timeline() if e.kind == "loop_ended"]
    assert (event.data["done"], event.data["total"]) == (3, 3)


@pytest.mark.parametrize("caught", [Exception, BaseException])
def test_sleep_in_the_body_repeats_only_its_item(caught):
    def body(context, item):
        with contextlib.suppress(caught):
            context.sleep(f"pause:{item}", 60)

    assert visit(range(3), body) == [0, 0, 1, 1, 2, 2]


def test_nested_loops():
    seen = Record()

    def body(context, outer):
        def handle_inner(inner):
            seen.append(f"{outer}{inner}")

        context.each(f"inner:{outer}", range(2), handle_inner)

    with simulate_shutdown(after="inner:1"):
        visit(range(2), body)
    assert seen == ["00", "01", "10", "11"]


def test_lost_lease_stores_no_position():
    def body(context, item):
        if item == 2 and not context.recoveries:
            expire_leases(Job.objects.all())

    assert visit(range(5), body) == [0, 1, 2, 3, 2, 3, 4]


def test_cancel_stops_the_loop():
    assert visit(range(5), lambda context, item: context.cancel()) == [0]
    assert Job.objects.get().status == "cancelled"


@pytest.mark.parametrize(
    ("interval", "expected"), [(inf, [0, 0, 2, 2]), (0, [0, 1, 2, 3])]
)
def test_position_is_stored_after_a_batch_or_an_interval(
    monkeypatch, interval, expected
):
    monkeypatch.setattr(loops, "SAVE_INTERVAL_SECONDS", interval)
    stored = Record()
    visit(range(4), lambda *_: stored.append(Step.objects.get().result["done"]))
    assert stored == expected


@pytest.fixture
def saves(monkeypatch):
    """Return a list that gets (items done, whether the loop has ended) for each save."""
    saves, advance_loop = [], loops.advance_loop

    def save(rows, job, name, position, details, has_ended):
        saves.append((position["done"], has_ended))
        return advance_loop(rows, job, name, position, details, has_ended)

    monkeypatch.setattr(loops, "advance_loop", save)
    return saves


@pytest.mark.parametrize("items", [range(4), Effect.objects], ids=["range", "rows"])
def test_last_batch_is_stored_with_the_end_of_the_loop(items, saves):
    create_rows("abcd")
    visit(items)
    assert saves == [(0, False), (2, False), (4, True)]


def test_last_batch_is_stored_before_a_query_for_more_rows(saves):
    create_rows("abc")
    visit(Effect.objects, lambda *_: Effect.objects.filter(name="c").delete())
    assert saves == [(0, False), (2, False), (2, True)]


def test_body_may_delete_and_add_rows():
    def body(context, effect):
        Effect.objects.create(name="new")
        Effect.objects.filter(name="d").delete()
        effect.delete()

    create_rows("abcd")
    with simulate_shutdown(after="items"):
        assert [effect.name for effect in visit(Effect.objects.all(), body)] == [*"abc"]
    assert Job.objects.get().progress["total"] == 3


def test_joined_row_is_visited_once_with_its_prefetched_rows(django_assert_num_queries):
    groups = [Group.objects.create(name=name) for name in "abc"]
    users = [User.objects.create(username=name) for name in "xy"]
    for user in users:
        user.groups.set(groups)
    seen = visit(User.objects.filter(groups__in=groups).prefetch_related("groups"))
    with django_assert_num_queries(0):
        assert seen == users and len(seen[1].groups.all()) == 3


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("key", ["uuid", "text", "composite"])
def test_other_primary_keys(key):
    with isolate_apps("tests"):

        class Keyed(models.Model):
            uuid = models.UUIDField(primary_key=key == "uuid")
            text = models.CharField(primary_key=key == "text", max_length=5)
            if key == "composite":
                pk = models.CompositePrimaryKey("text", "uuid")

            class Meta:
                app_label = "tests"
                ordering = ["-text"]

    with connection.schema_editor() as editor:
        editor.create_model(Keyed)
    try:
        for number, text in enumerate(["b", "", "Z", "10", "9"]):
            Keyed.objects.create(uuid=UUID(int=99**number), text=text)
        with simulate_shutdown(after="items", times=2):
            assert visit(Keyed.objects.all()) == list(Keyed.objects.order_by("pk"))
    finally:
        with connection.schema_editor() as editor:
            editor.delete_model(Keyed)


def test_rows_of_earlier_batches_are_freed():
    create_rows("x" * 50)
    alive = weakref.WeakSet()

    def loop(context):
        def handle_effect(effect):
            alive.add(effect)
            assert len(alive) <= 10

        context.each("rows", Effect.objects.all(), handle_effect, batch_size=10)

    with job_of(loop):
        assert outcomes() == ["succeeded"]


def test_manual_retry_starts_over():
    create_rows("ab")
    job = tasks.copy_rows.dispatch().job
    run_jobs()
    job.retry(keep_steps=False)
    run_jobs()
    assert (copied_rows(), Step.objects.get().round) == ("abab", 2)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ([{}, {}, {}], [{}, {}]),
        (["a", "b"], ["b", "a"]),
        (range(2), range(1, 3)),
        ([1, 2], Effect.objects),
        (Effect.objects, User.objects),
    ],
)
def test_position_is_not_applied_to_other_items(first, second):
    def loop(context):
        def handle(_):
            pass

        context.each("items", first if context.fence[1] == 1 else second, handle)

    create_rows("ab")
    with (
        job_of(loop),
        simulate_shutdown(after="items"),
        pytest.raises(JobFailed, match="can't tell which are done"),
    ):
        run_jobs()


ROWS = Effect.objects.all()
ROW_NUMBER = models.Window(RowNumber(), order_by="pk")


@pytest.mark.parametrize(
    ("items", "message"),
    [
        ({1}, "not set"),
        ("ab", "not str"),
        (iter([]), "not list_iterator"),
        (ROWS[:1], "a slice"),
        (ROWS.union(ROWS), "union"),
        (ROWS.distinct("name"), "distinct"),
        (ROWS.reverse(), "reverse"),
        (ROWS.order_by("-pk"), "another ordering"),
        (ROWS.values("pk"), "Use only"),
        (ROWS.annotate(n=ROW_NUMBER), "a window"),
        (ROWS.annotate(n=ROW_NUMBER + 1), "a window"),
        (ROWS.alias(n=ROW_NUMBER).filter(n=1), "a window"),
    ],
)
def test_items_without_a_stable_position_are_refused(items, message):
    create_rows("a")
    with pytest.raises(JobFailed, match=message):
        visit(items)


def test_window_covers_all_rows_of_a_list_or_subquery():
    create_rows("abc")
    numbered = ROWS.annotate(n=ROW_NUMBER)
    assert [item.n for item in visit(list(numbered))] == [1, 2, 3]
    rest = ROWS.filter(pk__in=numbered.filter(n__gt=1).values("pk"))
    assert [item.name for item in visit(rest)] == ["b", "c"]


def leave_a_transaction_open(context):
    with contextlib.ExitStack() as stack:
        context.each("a", range(2), lambda _: stack.enter_context(transaction.atomic()))


def use_a_name_twice(context):
    return [context.each("a", [1], repr) for _ in "ab"]


def use_empty_batches(context):
    return context.each("a", [1], repr, batch_size=0)


async def block_the_event_loop(context):
    return context.each("a", [1], repr)


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (leave_a_transaction_open, "a transaction is open"),
        (use_a_name_twice, "already used"),
        (use_empty_batches, "batch_size"),
        (block_the_event_loop, "await context.aeach"),
    ],
)
def test_misuse(function, message):
    with job_of(function):
        assert message in run_until_failure()
