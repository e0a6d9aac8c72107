"""Tests for the warning about unfilled placeholders in keys and dedup ids."""

from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from django_leasequeue import Concurrency, Dedup, Rate, Share, every
from django_leasequeue.checks.tasks import check_schedules
from django_leasequeue.models import Job
from tests.support.job_rows import temporary_task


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


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    "value, text",
    [
        (Decimal("12.55"), "12.55"),
        (Decimal("12.50"), "12.50"),
        (7.0, "7.0"),
        (
            datetime(2049, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo")),
            "2049-01-01 00:00:00+09:00",
        ),
    ],
)
def test_value_keeps_its_spelling_without_a_warning(value, text):
    options = {"concurrency": "k:{value}", "share": "k:{value}"}
    with temporary_task(book, dedup=lambda value: f"k:{value}", **options) as task:
        job, _ = task.dispatch(value)
    assert job.dedup_id == job.concurrency_key == job.share == f"k:{text}"


def test_change_does_not_warn_about_the_dedup_id_that_it_replaces():
    ids = {1: "k:{value}", 2: "k:2"}
    with temporary_task(book, dedup=lambda value: ids[value]) as task:
        with pytest.warns(RuntimeWarning):
            task.dispatch(1)
        Job.objects.all().change(args=[2])
    assert Job.objects.get().dedup_id == "k:2"
