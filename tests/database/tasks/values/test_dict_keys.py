"""A dict keeps keys that aren't strings, if the parameter's annotation names their type."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from uuid import UUID

import pytest
from django.utils.safestring import mark_safe

from django_leasequeue import Dedup, every
from django_leasequeue.checks.tables import find_argument_mismatches
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import assert_dispatched, run_jobs
from tests.database.management.commands.test_jobs import jobs as jobs
from tests.database.tasks.values.test_frozendict import WAYS, make_function
from tests.models import Effect
from tests.support.job_rows import temporary_task
from tests.support.typed_values import ID, Action, Color, OldAction, Size

pytestmark = pytest.mark.django_db


@dataclass
class Stock:
    counts: dict[int, int]


def deploy(annotation, received=None, **options):
    function = make_function(annotation, [] if received is None else received)
    return temporary_task(function, name="tests.own", **options)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    "annotation, value",
    [
        (dict[int, Decimal], {7: Decimal(2), 3: Decimal("1.10")}),
        (Mapping[UUID | date | None, Color], {ID: Color.RED, date.min: Color.BLUE}),
        (dict[int | str | None, int], {7: 1, "7": 2, None: 3}),
        (list[dict[Size, dict[float, tuple]]], [{Size.SMALL: {1.5: (1,)}}, {}]),
        (frozendict[Color, int], frozendict({Color.RED: 1})),
        (Stock, Stock({7: 2})),
    ],
    ids=str,
)
def test_keys_arrive_as_they_were_passed(way, annotation, value):
    with deploy(annotation, received := []) as task:
        WAYS[way](task, value)
        assert_dispatched(task, args=[value])
        run_jobs()
    assert repr(received) == repr([value])


def test_stored_form_is_no_json_object():
    """A worker of 0.7.0 fails such a job. It would run an object with strings as keys."""
    with deploy(dict[int, int]) as task:
        task.dispatch({7: 2})
    assert repr(Job.objects.get().args) == "[dict([[7, 2]])]"


def test_strings_from_python_stay_strings():
    with deploy(dict[int, int], received := []) as task:
        task.dispatch({"7": 2})
        run_jobs()
    assert received == [{"7": 2}]


def test_safe_string_is_a_plain_key():
    with deploy(dict[str, Color], received := []) as task:
        WAYS["schedule"](task, {mark_safe("ink"): Color.RED})
        run_jobs()
    assert received == [{"ink": Color.RED}]


def test_dataclass_in_a_result_is_stored_with_strings():
    with deploy(Stock) as task:
        job = task.dispatch(Stock({7: 2})).job
        run_jobs()
        assert job.wait(timeout=0) == Stock({7: 2})
    assert Job.objects.get().result.value == {"counts": {"7": 2}}


@pytest.mark.parametrize(
    "annotation, value, message",
    [
        (None, {7: 2}, r"names their type, as in dict\[int, str\]"),
        (dict[str, Color], {7: 2}, "names their type"),
        (dict[tuple, int], {(7,): 2}, r"keys must be strings\.$"),
        (dict[int, int], {Size.SMALL: 2}, "of type Size"),
        (dict[int, int], {7: {2}}, "of type set"),
    ],
    ids=str,
)
def test_refused(annotation, value, message):
    with deploy(annotation) as task:
        with pytest.raises(TypeError, match=message):
            task.dispatch(value)
        with pytest.raises(TypeError):
            Schedule.objects.put("nightly", task, every(days=1), args=[value])


def test_rows_are_fetched():
    row = Effect.objects.create()
    with deploy(dict[int, Effect], received := []) as task:
        task.dispatch({7: row})
        run_jobs()
    assert received == [{7: row}] and type(received[0][7]) is Effect


def test_numbered_member_keeps_its_name_as_a_key():
    with deploy(dict[OldAction, int]) as task:
        task.dispatch({OldAction.ARCHIVE: 1})
    with deploy(dict[Action, int], received := []):
        run_jobs()
    assert received == [{Action.ARCHIVE: 1}]


def test_job_fails_once_its_annotation_names_strings():
    with deploy(dict[int, int]) as task:
        task.dispatch({7: 2})
    with deploy(dict[str, int], received := []):
        assert "stored as dict(...)" in str([*find_argument_mismatches("default")])
        run_jobs(raises=False)
    assert not received


def test_dedup_function_and_change():
    def dedup(value):
        return Dedup(f"stock:{sum(value)}")

    with deploy(dict[int, int], received := [], dedup=dedup) as task:
        assert task.dispatch({3: 1, 4: 1}).job.dedup_id == "stock:7"
        Job.objects.all().change(args=[{7: 2}])
        run_jobs()
    assert received == [{7: 2}]


def test_commands_show_and_find_the_items(jobs):
    with deploy(dict[int, int]) as task:
        job = task.dispatch({0: 5, 7: 2}).job
        assert "dict([[0, 5], [7, 2]])" in jobs("show", job.pk).out
        assert jobs("show", job.pk, "--json").json["args"] == [{"0": 5, "7": 2}]
        assert jobs("list", "--search", "args.value.7:2", "--json").json
        assert not jobs("list", "--search", "args.value.1:2", "--json").json


def hide_seventh(name, value):
    return value | {7: "***"} if isinstance(value, dict) else value


@pytest.mark.parametrize("cls", [dict, frozendict])
@pytest.mark.parametrize("redact", [["value"], hide_seventh])
def test_redaction(jobs, cls, redact):
    secret = "hunter" + "2" * 8

    def sign_in(value: cls[int, str]):
        raise ValueError(value[7])

    with temporary_task(sign_in, redact=redact) as task:
        job = task.dispatch(cls({7: secret, 8: "public"})).job
        run_jobs(raises=False)
        shown = jobs("show", job.pk).out
    assert secret not in shown and ("public" in shown) == callable(redact)
