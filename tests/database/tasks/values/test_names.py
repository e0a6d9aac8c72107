"""A pending job keeps its enum members and fields when a deploy renumbers or reorders them."""

from collections import namedtuple
from enum import Enum, Flag, IntEnum, IntFlag
from io import StringIO
from typing import NamedTuple

import pytest
from django.core.management import call_command
from django.db import models, transaction

from django_leasequeue import Dedup
from django_leasequeue.checks.tables import find_argument_mismatches
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.values.arguments import rebuild_arguments
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import claim, row
from tests.support.typed_values import Action, Color, OldAction, deploy

pytestmark = pytest.mark.django_db

OldAccess, Access = Flag("Access", "READ WRITE OWN"), Flag("Access", "OWN READ WRITE")
OldPlace = models.IntegerChoices("Place", "FIRST SECOND")
Place = models.IntegerChoices("Place", "SECOND FIRST")
OldMove = NamedTuple("Move", [("action", OldAction), ("box", tuple[int])])  # noqa: UP014
Move = NamedTuple("Move", [("box", tuple[int]), ("action", Action)])  # noqa: UP014
Renamed = Enum("Action", {"STORE": 7, "ARCHIVE": 7})
Bits = IntFlag("Bits", "ONE")


def run_all():
    return [run.job.result for run in run_jobs()]


@pytest.mark.parametrize(
    "before, sent, after, expected",
    [
        (OldAction, OldAction.ARCHIVE, Action, Action.ARCHIVE),
        (OldAction, OldAction.DELETE, Action, Action.DELETE),
        (OldAction, OldAction.ARCHIVE, Renamed, Renamed.STORE),
        (OldAccess, OldAccess(3), Access, Access.READ | Access.WRITE),
        (OldAccess, OldAccess(0), Access, Access(0)),
        (Bits, Bits(9), Bits, Bits(9)),
        (list[OldPlace], [*OldPlace], list[Place], [Place.FIRST, Place.SECOND]),
        (OldMove, OldMove(OldAction.ARCHIVE, (1,)), Move, Move((1,), Action.ARCHIVE)),
    ],
    ids=str,
)
def test_value_keeps_its_name(before, sent, after, expected):
    ended = []
    with deploy(before) as task:
        task.dispatch(value=sent)
    with deploy(after, on_success=ended.append):
        assert run_all() == [repr(expected)]
    assert ended[0].kwargs == {"value": expected}


@pytest.mark.parametrize(
    "sent, after",
    [
        (OldAction.WARN, Action),
        (namedtuple("Pair", "a b")(1, 2), namedtuple("Pair", "a c")),
    ],
    ids=str,
)
def test_missing_name_is_reported_by_the_check_and_fails_the_job(sent, after):
    with deploy(type(sent)) as task:
        job = task.dispatch(sent).job
    with deploy(after):
        [mismatch] = find_argument_mismatches("default")
        run_jobs(raises=False)
    assert row(job)["status"] == "failed"
    assert row(job)["errors"][0]["message"] in mismatch
    assert "no longer has" in row(job)["errors"][0]["message"]


def test_job_of_an_earlier_release_goes_by_the_number():
    with deploy(OldAction) as task:
        task.dispatch(OldAction.ARCHIVE)
        Job.objects.update(trace_context=None)
        assert run_all() == [repr(OldAction.ARCHIVE)]


def test_classes_with_the_same_name_are_not_confused():
    other = IntEnum("Action", "OPEN")
    with deploy(tuple[Action, other]) as task:
        task.dispatch(sent := (Action.ARCHIVE, other.OPEN))
        assert run_all() == [repr(sent)]


def test_member_that_is_a_string_needs_no_name():
    with deploy(Color) as task:
        assert "names" not in row(task.dispatch(Color.RED).job)["trace_context"]


@pytest.mark.server
def test_each_job_of_a_batch_has_its_own_names():
    names = [None, "ARCHIVE", "DELETE", "DELETE"] * 50
    with deploy(OldAction | None) as task, transaction.atomic():
        Job.objects.dispatch_many(task.spec(name and OldAction[name]) for name in names)
    with deploy(Action | None):
        assert run_all() == [repr(name and Action[name]) for name in names]


@pytest.mark.server
@pytest.mark.parametrize("how", ["change", "replace", "rerun"])
def test_new_arguments_bring_their_names(how):
    dedup = Dedup("close", replace=True, rerun=True)
    with deploy(OldAction, dedup=dedup) as task:
        job = task.dispatch(OldAction.ARCHIVE).job
    Job.objects.update(trace_context=job.trace_context | {"headers": {}})
    # DELETE now has the number that the job has stored for ARCHIVE.
    with deploy(Action, dedup=dedup) as task:
        claimed = claim() if how == "rerun" else []
        if how == "change":
            Job.objects.all().change(args=[Action.DELETE])
        else:
            task.dispatch(Action.DELETE)
        Job.objects.settle([(run, Succeeded("null")) for run in claimed])
        assert run_all() == [repr(Action.DELETE)]
    assert "headers" in row(job)["trace_context"]


@pytest.mark.server
def test_job_keeps_its_member_beside_that_of_its_rerun():
    dedup = Dedup("close", replace=True, rerun=True)
    with deploy(OldAction, dedup=dedup) as task:
        job = task.dispatch(OldAction.ARCHIVE).job
    with deploy(Action, dedup=dedup) as task:
        claim()
        task.dispatch(Action.DELETE)
        job.refresh_from_db()
        found = [
            rebuild_arguments(registry.get(job.task), args, {}, job.trace_context)[0]
            for args in (job.args, job.next_args)
        ]
    assert found == [[Action.ARCHIVE], [Action.DELETE]]


def test_keys_follow_the_name_in_a_change():
    def get_key(value, note=None):
        return value.name

    with deploy(OldAction, dedup=get_key, concurrency=get_key) as task:
        job = task.dispatch(OldAction.ARCHIVE).job
    with deploy(Action, dedup=get_key, concurrency=get_key):
        Job.objects.all().change(limits="update")
        assert row(job)["concurrency_key"] == "ARCHIVE"
        Job.objects.all().change(args=[Action.DELETE])
    assert (row(job)["dedup_id"], row(job)["concurrency_key"]) == ("DELETE", "DELETE")


def test_command_hides_the_name_of_a_redacted_member():
    with deploy(Action, redact=["value"]) as task:
        job = task.dispatch(Action.ARCHIVE).job
        call_command("jobs", "show", job.pk, "--json", stdout=(out := StringIO()))
    assert "ARCHIVE" not in out.getvalue() and "Action(1)" not in out.getvalue()
