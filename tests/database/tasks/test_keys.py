"""Tests for the placeholders in keys and dedup ids."""

from copy import deepcopy
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from zoneinfo import ZoneInfo

import pytest
from django.db import transaction

from django_leasequeue import Concurrency, Dedup, Rate, Share, every
from django_leasequeue.checks.tasks import check_schedules
from django_leasequeue.jobs.schedules.firing import prepare_scheduled_job
from django_leasequeue.models import Job, Schedule
from tests.support.job_rows import temporary_task

NOON = datetime(2049, 1, 31, 12, tzinfo=UTC)
PARIS = ZoneInfo("Europe/Paris")
PLUS_ONE = timezone(timedelta(hours=1))


class Size(IntEnum):
    SMALL = 1


class Fee(Decimal, Enum):
    LOW = "1.50"


def book(value: Size | Fee | None, other=None):
    pass


def get_options(key):
    return {
        "dedup": Dedup(key),
        "concurrency": [Concurrency(key, 2), "second"],
        "rate": Rate(key, 1, per=60),
        "share": Share(key, 2),
    }


def get_keys(job):
    return {job.dedup_id, job.concurrency_key, job.limits[-1]["key"], job.share}


@pytest.mark.parametrize(
    "values, text",
    [
        ([7, Decimal("7.00")], "7"),
        ([Decimal("12.50"), Decimal("12.5")], "12.5"),
        ([Decimal("100.0"), Decimal(100), Decimal("1E+2")], "100"),
        ([Decimal("-0.00"), Decimal(0)], "0"),
        ([Decimal("1E-8")], "0.00000001"),
        ([Decimal(f"1.{1:040}0")], f"1.{1:040}"),
        ([Decimal("1E+999999999")], "1E+999999999"),
        ([Decimal("NaN")], "NaN"),
        ([NOON.astimezone(PARIS), NOON], "2049-01-31 12:00:00+00:00"),
        ([datetime(2049, 10, 31, 2, tzinfo=PARIS)], "2049-10-31 00:00:00+00:00"),
        (
            [datetime(2049, 10, 31, 2, tzinfo=PARIS, fold=1)],
            "2049-10-31 01:00:00+00:00",
        ),
        ([NOON.replace(tzinfo=None)], "2049-01-31 12:00:00"),
        ([datetime.min.replace(tzinfo=PLUS_ONE)], "0001-01-01 00:00:00+01:00"),
        ([time(13, tzinfo=PLUS_ONE), time(12, tzinfo=UTC)], "12:00:00+00:00"),
        ([time(13)], "13:00:00"),
        ([Size.SMALL], "1"),
        ([Fee.LOW], "Fee.LOW"),
        (["{other}"], "{other}"),
    ],
)
def test_equal_values_fill_in_the_same_text(values, text):
    with temporary_task(book, **get_options("k:{value}")) as task:
        for queue, value in enumerate(values):
            job, _ = task.using(queue=str(queue)).dispatch(value)
            assert get_keys(job) == {f"k:{text}"}


@pytest.mark.server
def test_batch_gets_a_dedup_id_for_each_value():
    with temporary_task(book, dedup="k:{value}") as task, transaction.atomic():
        results = Job.objects.dispatch_many(task.spec(n // 2) for n in range(400))
    added = [result.job.dedup_id for result in results if result.added]
    assert added == [f"k:{n}" for n in range(200)]


def test_dedup_keeps_its_options_and_follows_a_change():
    with temporary_task(book, dedup=Dedup("k:{value}", debounce=True)) as task:
        task.dispatch(1)
        assert task.dispatch(1, "newest").outcome == "replaced"
        Job.objects.all().change(args=[2])
    assert Job.objects.get().dedup_id == "k:2"


@pytest.mark.parametrize("key", ["k:{valeu}", "k:{value.pk}", "k:{", "k:{}"])
def test_invalid_dedup_id_is_refused_when_the_task_is_defined(key):
    with (
        pytest.raises(ValueError, match="The dedup id"),
        temporary_task(book, dedup=key),
    ):
        pass


def test_doubled_braces_are_text():
    with temporary_task(book, **get_options("{{value}}:{value}")) as task:
        assert get_keys(task.dispatch(1).job) == {"{value}:1"}
        schedule = Schedule(name="hourly", task=task.name)
        job = prepare_scheduled_job(schedule, [2], {}, None, {})
    assert job.dedup.id == "{value}:2"


@pytest.mark.parametrize("key", ["k:{value}", "{k:{value.pk}"])
def test_placeholder_in_a_dispatch_is_refused(key):
    with temporary_task(book) as task:
        for name, option in get_options(key).items():
            bound = task.using(**{name: option})
            with pytest.raises(ValueError, match=r"contains {value}"):
                bound.dispatch(1)
            with pytest.raises(ValueError, match=r"contains {value}"):
                Job.objects.dispatch_many([task.spec(1), bound.spec(1)])
    assert not Job.objects.exists()


@pytest.mark.parametrize("name", ["dedup", "concurrency", "rate"])
def test_placeholder_in_a_functions_result_is_refused(name):
    option = get_options("k:{value}")[name]
    with (
        temporary_task(book, **{name: lambda value: option}) as task,
        pytest.raises(ValueError, match="f-string"),
    ):
        task.dispatch(1)
    assert not Job.objects.exists()


def test_placeholder_in_a_change_is_refused():
    with temporary_task(book, concurrency=lambda value: "k:{value}") as task:
        task.using(concurrency="k").dispatch(1)
        for change in ({"rate": Rate("r:{value}", 1, per=1)}, {"limits": "reset"}):
            with pytest.raises(ValueError, match=r"contains {value}"):
                Job.objects.all().change(**change)
    assert Job.objects.values_list("concurrency_key", "limits").get() == ("k", None)


def test_placeholder_in_a_schedule_fails_the_checks():
    rule = every(hours=1, args=[1], concurrency="k:{value}")
    with temporary_task(book, schedule=rule):
        [message] = check_schedules()
    assert message.id == "leasequeue.E205"
    assert "contains {value}" in message.msg


def test_braces_in_a_schedules_name_are_text():
    with temporary_task(book) as task:
        schedule = Schedule(name="{value}", task=task.name, overlap="skip")
        job = prepare_scheduled_job(schedule, [1], {}, None, {})
    assert job.dedup.id == "schedule:{value}"


@pytest.mark.parametrize(
    "text", ["{value}", "{OTHER}", "{", "}{", "{0}", "{{x}}", '{"value": 1}']
)
def test_text_with_braces_stays_text(text):
    key = f"search:{text.lower()}"
    with temporary_task(book) as task:
        job, _ = task.using(**get_options(key)).dispatch(text)
        assert get_keys(job) == {key}
        Job.objects.all().change(concurrency=f"new:{key}")
    assert Job.objects.get().concurrency_key == f"new:{key}"


TOKEN = "k7Qx92mfZr41"


@pytest.mark.parametrize("name", ["dedup", "concurrency", "rate", "share"])
def test_placeholder_for_a_hidden_argument_is_refused(name):
    option = {name: get_options("api:{other}")[name]}
    with (
        pytest.raises(ValueError, match="'other', which the task redacts"),
        temporary_task(book, redact="other", **option),
    ):
        pass


@pytest.mark.parametrize("name", ["dedup", "concurrency", "rate", "share"])
def test_key_with_a_hidden_argument_is_refused_at_the_dispatch(name):
    def mask(name, value):
        return "…" if name == "other" else value

    literal = {name: get_options(f"api:{TOKEN}")[name]}
    template = {name: get_options("api:{other}")[name]}
    for declared, given in [({}, literal), (template, {})]:
        with (
            temporary_task(book, redact=mask, **declared) as task,
            pytest.raises(ValueError, match="which the task redacts") as raised,
        ):
            task.using(**given).dispatch(None, TOKEN)
        assert TOKEN not in str(raised.value)
    assert not Job.objects.exists()


def mask_other(name, value):
    # The values that are shown are copies, which must not count as hidden.
    return "…" if name == "other" else deepcopy(value)


@pytest.mark.parametrize("name", ["dedup", "concurrency", "rate", "share"])
def test_placeholder_for_a_short_value_that_a_function_hides_is_refused(name):
    option = {name: get_options("login:{other}")[name]}
    with (
        temporary_task(book, redact=mask_other, **option) as task,
        pytest.raises(ValueError, match="'other', which the task redacts"),
    ):
        task.dispatch(None, 482)


@pytest.mark.parametrize("value", [Size.SMALL, Fee.LOW, NOON, None])
def test_placeholder_for_a_value_that_a_function_shows(value):
    with temporary_task(book, redact=mask_other, dedup="{value}") as task:
        assert task.dispatch(value, TOKEN).job.dedup_id


@pytest.mark.parametrize(
    "redact", ["other", lambda name, value: {} if name == "other" else value]
)
def test_key_with_a_part_of_a_hidden_argument_is_refused(redact):
    other = {"organization_id": 7, "tokens": [TOKEN]}
    with temporary_task(book, redact=redact) as task:
        task.using(concurrency="organization_id:7").dispatch(None, other)
        with pytest.raises(ValueError, match="which the task redacts"):
            task.using(concurrency=f"api:{TOKEN}").dispatch(None, other)


@pytest.mark.parametrize(
    "name", ["dedup", "concurrency", "share", "group", "after_group"]
)
def test_every_job_of_a_batch_is_checked_for_hidden_arguments(name):
    with temporary_task(book, redact="other") as task:
        labelled = task.using(**{name: f"api:{TOKEN}"})
        with pytest.raises(ValueError, match="which the task redacts"):
            Job.objects.dispatch_many(labelled.spec(None, x) for x in ("a", TOKEN))


@pytest.mark.parametrize(
    "values",
    [
        {"concurrency": f"api:{TOKEN}"},
        {"rate": Rate(f"api:{TOKEN}", 1, per=60)},
        {"concurrency": f"api:{TOKEN[::-1]}", "kwargs": {"other": TOKEN[::-1]}},
        {"limits": "update"},
        {"args": [Size.SMALL]},
    ],
    ids=["concurrency", "rate", "new argument", "update", "kept argument"],
)
def test_change_puts_no_hidden_argument_in_a_key(values):
    with temporary_task(book, redact="other") as task:
        task.dispatch(None, TOKEN)
    function = None if "concurrency" in values else lambda value, other: other
    with temporary_task(book, redact="other", concurrency=function):
        with pytest.raises(ValueError, match="which the task redacts"):
            Job.objects.all().change(**values)
        assert Job.objects.all().change(priority=1).changed


@pytest.mark.parametrize(
    "user, password",
    [(7, "password"), ("ann@example.com", "ann@example.com"), (7, {"id": 7})],
)
def test_key_may_contain_a_hidden_argument_by_coincidence(user, password):
    with temporary_task(
        lambda user, password: None,
        name="set",
        redact="password",
        dedup="password:{user}",
    ) as task:
        assert task.dispatch(user, password).job.dedup_id == f"password:{user}"
