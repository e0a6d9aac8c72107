"""Tests for the warnings about unfilled placeholders and ambiguous values in keys."""

from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal

import pytest

from django_leasequeue import Concurrency, Dedup, Rate, Share, every
from django_leasequeue.checks.tasks import check_schedules
from django_leasequeue.models import Job
from tests.support.job_rows import temporary_task

NOON = datetime(2049, 1, 31, 12, tzinfo=UTC)
LOCAL_NOON = NOON.astimezone(timezone(timedelta(hours=1)))


def book(value, other=None):
    pass


def limit_options(key):
    return [
        {"concurrency": key},
        {"concurrency": ["first", Concurrency(key, 2)]},
        {"rate": Rate(key, 1, per=60)},
        {"share": Share(key, 2)},
    ]


@pytest.mark.parametrize("key", ["k:{value}", "{k:{value.pk}"])
def test_placeholder_in_a_dispatch_warns_before_anything_is_stored(key):
    with temporary_task(book) as task:
        for options in [*limit_options(key), {"dedup": Dedup(key)}]:
            with pytest.raises(RuntimeWarning, match=r"contains {value}"):
                task.using(**options).dispatch(1)
            with pytest.raises(RuntimeWarning, match=r"contains {value}"):
                Job.objects.dispatch_many([task.using(**options).spec(1)])
    assert not Job.objects.exists()


def test_placeholder_from_a_dedup_function_warns():
    with (
        temporary_task(book, dedup=lambda value: "k:{value}") as task,
        pytest.warns(RuntimeWarning, match="f-string") as caught,
    ):
        assert task.dispatch(1).job.dedup_id == "k:{value}"
    assert caught[0].filename == __file__


def test_placeholder_in_a_schedule_warns_during_checks():
    rule = every(hours=1, args=[1], concurrency="k:{value}")
    with (
        temporary_task(book, schedule=rule),
        pytest.warns(RuntimeWarning, match=r"contains {value}"),
    ):
        check_schedules()


def test_text_with_braces_stays_text():
    with temporary_task(book) as task:
        for text in ["{value}", "{OTHER}", "{", "}{", "{0}", "{{x}}", '{"value": 1}']:
            key = f"search:{text.lower()}"
            job, _ = task.using(dedup=key, concurrency=key, share=key).dispatch(text)
            assert job.dedup_id == job.concurrency_key == job.share == key


@pytest.mark.parametrize(
    "usual, equal",
    [
        (NOON, LOCAL_NOON),
        (Decimal("1.5"), Decimal("1.50")),
        (Decimal(100), Decimal("1E+2")),
        (7, 7.0),
    ],
)
def test_second_spelling_of_a_value_warns(usual, equal):
    dedup = {"dedup": lambda value, other=None: f"k:{value}"}
    for options in [*limit_options("k:{value}"), dedup]:
        with temporary_task(book, **options) as task:
            task.dispatch(usual, other=equal)
            with pytest.raises(RuntimeWarning, match="depends on how"):
                task.dispatch(equal)
            with pytest.raises(RuntimeWarning, match="depends on how"):
                task.dispatch(value=equal)


def test_deliberate_spelling_keeps_its_key_without_a_warning():
    options = {"concurrency": "k:{value!s}", "dedup": lambda value: f"k:{value:.2f}"}
    with temporary_task(book, **options) as task:
        job, _ = task.dispatch(Decimal("1.50"))
    assert job.concurrency_key == job.dedup_id == "k:1.50"


def test_change_can_correct_the_spelling_of_a_dedup_id():
    with temporary_task(book, dedup=lambda value: f"k:{value}") as task:
        with pytest.warns(RuntimeWarning):
            task.dispatch(Decimal("1.50"))
        Job.objects.all().change(args=[Decimal("1.5")])
    assert Job.objects.get().dedup_id == "k:1.5"
