"""Tests for grouping errors by cause, for new and known causes, and for `jobs errors`."""

import asyncio
import io
import json
from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command
from django.db.models import QuerySet

from django_leasequeue import Retry
from django_leasequeue.db import DatabaseNow
from django_leasequeue.management.actions import job_actions
from django_leasequeue.models import Dependency, Job, KnownError, Tally
from django_leasequeue.monitoring.errors import error_groups, known_errors
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.chores.pruner import FinishedJobCounter
from tests.support.errors import (
    TASK,
    build_error,
    create_failed,
    create_waiting,
    get_cause_id,
)
from tests.support.factories import JobFactory
from tests.support.job_rows import temporary_task

pytestmark = pytest.mark.django_db

TWO_DAYS = 2 * 86_400
DECLINED = build_error("shop.Declined", "card declined")


def jobs(*arguments):
    out = io.StringIO()
    call_command("jobs", *map(str, arguments), stdout=out, stderr=io.StringIO())
    return json.loads(out.getvalue()) if "--json" in arguments else out.getvalue()


def causes(*arguments):
    return jobs("errors", "--json", *arguments)["causes"]


def listed(*arguments):
    return [job["id"] for job in jobs("list", "--json", *arguments)]


def record():
    known_errors.record_known_errors(QuerySet(Job))


def test_groups_have_counts_times_and_a_sample():
    first = create_failed(ago=600)
    last = create_failed(build_error(message="'latest'"), queue="mail")
    create_waiting(build_error(ago=60))
    create_failed(DECLINED)
    group, declined = causes()
    assert group == {
        "cause": get_cause_id(first),
        "task": TASK,
        "exception_class": "builtins.KeyError",
        "place": {"file": "shop/prices.py", "function": "total", "line": 3},
        "message": "'latest'",
        "messages": [
            {"message": "'currency'", "count": 2},
            {"message": "'latest'", "count": 1},
        ],
        "job": last.pk,
        "queues": ["default", "mail"],
        "failed": 2,
        "failed_more": False,
        "waiting": 1,
        "waiting_more": False,
        "first_at": first.finished_at.isoformat(),
        "last_at": last.finished_at.isoformat(),
        "new": True,
    }
    text = jobs("errors")
    assert f"{group['cause']}  new  2 failed, 1 waiting for a retry\n" in text
    assert f"KeyError: 'latest'\n  task {TASK}, at shop/prices.py:3 in total" in text
    assert causes("--error", "Declined") == causes("--message", "card") == [declined]


def test_most_frequent_messages_are_counted():
    for message in ("CH", "CH\nmore", "NO", "NO", "CH\nother", "CH\n.", "SE", "DK"):
        create_failed(build_error(message=message))
    create_failed(DECLINED)
    text = jobs("errors")
    assert (
        "  3 x KeyError: CH…\n  2 x KeyError: NO\n  1 x KeyError: DK\n"
        "  and 2 with other messages\n"
    ) in text
    assert "failed\n  Declined: card declined\n  task" in text


@pytest.mark.parametrize("verb", ["retry", "resume", "delete"])
def test_prompt_names_the_cause_and_the_cancelled_followers(verb, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("builtins.input", lambda question: "n")
    job, _other = create_failed(DECLINED), create_failed()
    Dependency.objects.create(job=JobFactory(cancelled=True), predecessor=job)
    with pytest.raises(CommandError, match="Nothing was changed"):
        call_command("jobs", verb, "--error", get_cause_id(job))
    text = capsys.readouterr().out
    assert f"Declined: card declined\n  task {TASK}, at shop/prices.py:3" in text
    assert "KeyError" not in text
    assert ("cancelled for them are retried too" in text) == (verb == "retry")


@pytest.mark.parametrize("name", ["keyerror", "KeyError"])
def test_hint_if_no_class_matches(name, capsys):
    create_failed()
    call_command("jobs", "errors", "--error", name)
    assert ("case-sensitive" in capsys.readouterr().err) == (name == "keyerror")


def test_period_queue_and_task():
    create_failed(ago=TWO_DAYS)
    create_failed(ago=600, queue="mail")
    create_failed()
    create_waiting()

    def counts(*arguments):
        return [(group["failed"], group["waiting"]) for group in causes(*arguments)]

    assert counts() == counts("--task", TASK) == [(2, 1)]
    assert counts("--since", "7d") == [(3, 1)]
    assert counts("--since", "5m") == [(1, 1)]
    assert counts("--until", "5m") == counts("--queue", "mail") == [(1, 0)]
    assert "No errors from" in jobs("errors", "--task", "other")
    with pytest.raises(CommandError, match="before --until"):
        jobs("errors", "--since", "1h", "--until", "2h")
    with pytest.raises(CommandError, match="too far in the past"):
        jobs("errors", "--until", "0001-01-01T12:00")


def test_errors_of_real_runs():
    def divide(number):
        return 1 / number

    def work(number, token):
        if number is None:
            raise ValueError(f"rejected {token}")
        return divide(number)

    async def work_async():
        async def member():
            divide(0)

        async with asyncio.TaskGroup() as group:
            group.create_task(member())

    with (
        temporary_task(work, name="work", redact=["token"]) as plain,
        temporary_task(work_async, name="work_async") as coroutine,
    ):
        for number in (0, 0, None):
            plain.dispatch(number, "s3cret")
        coroutine.dispatch()
        run_jobs(raises=False)
        found = causes()
        assert listed("--search", "s3cret") == listed("--message", "s3cret") == []
    assert {
        (c["exception_class"], c["place"]["function"], c["failed"]) for c in found
    } == {
        ("builtins.ZeroDivisionError", "divide", 2),
        ("builtins.ValueError", "work", 1),
        ("builtins.ZeroDivisionError", "divide", 1),
    }
    assert "rejected [hidden]" in [cause["message"] for cause in found]


@pytest.mark.parametrize("shape", ["plain", "nested", "retry", "cut"])
def test_members_of_exception_groups_are_separate_causes(shape):
    def catch(is_down):
        try:
            error = ConnectionError("no route") if is_down else KeyError()
            raise error from ValueError("inner")
        except Exception as error:
            for _ in range(9 if shape == "cut" else 0):
                error.__cause__.add_note("long " * 190)
            return error

    def work(is_down):
        group = ExceptionGroup("all", [catch(is_down) for _ in range(3)])
        if shape == "retry":
            raise Retry from group
        raise ExceptionGroup("outer", [group]) if shape == "nested" else group

    with temporary_task(work, name="work") as task:
        down, other = (task.dispatch(is_down).job.pk for is_down in (True, False))
        run_jobs(raises=False)
        assert {(c["exception_class"], c["message"]) for c in causes()} == {
            ("builtins.ConnectionError", "no route"),
            ("builtins.KeyError", ""),
        }
        assert listed("--error", "ConnectionError") == [down]
        assert sorted(listed("--error", "ExceptionGroup")) == [down, other]


def test_lower_bounds_are_marked(monkeypatch):
    monkeypatch.setattr(error_groups, "MAX_EXAMINED_JOBS", 4)
    create_failed(task="rare", ago=600)
    for _ in range(6):
        create_failed()
        create_waiting()
    mass, rare = causes()
    assert (mass["failed_more"], mass["waiting_more"]) == (True, True)
    assert (rare["failed"], rare["failed_more"]) == (1, False)
    text = jobs("errors", "--limit", 1)
    for part in ("or more failed", f"causes: {TASK}.", "Not all pending", "1 of 2"):
        assert part in text
    assert " or earlier, last " in text


def test_cause_is_known_from_stored_jobs():
    create_failed(ago=TWO_DAYS)
    create_failed()
    timeout = build_error("builtins.TimeoutError", ago=TWO_DAYS)
    create_failed(timeout, build_error("builtins.TimeoutError"), claims=2)
    create_failed(DECLINED, DECLINED, claims=2)
    create_failed(DECLINED, task="other", ago=TWO_DAYS)
    assert [(group["exception_class"], group["new"]) for group in causes()] == [
        ("shop.Declined", True),
        ("builtins.TimeoutError", False),
        ("builtins.KeyError", False),
    ]


def test_cause_stays_known_after_its_jobs_are_gone():
    create_failed(ago=TWO_DAYS)
    create_waiting(build_error("builtins.TimeoutError", ago=TWO_DAYS))
    FinishedJobCounter("default", "worker").count_finished_jobs_if_due()
    Job.objects.all().remove()
    for error in (build_error(), build_error("builtins.TimeoutError"), DECLINED):
        create_failed(error)
    record()
    assert [c["exception_class"] for c in causes() if c["new"]] == ["shop.Declined"]
    assert all(cause["new"] for cause in causes("--since", "7d"))


def test_recording_continues_from_the_last_counted_minute():
    job = create_failed(ago=900)
    record()
    Tally.objects.create(minute=DatabaseNow(-300))
    create_failed(DECLINED, ago=600)
    later = create_failed()
    record()
    assert list(KnownError.objects.values_list("first_seen_at", "last_seen_at")) == [
        (job.finished_at, later.finished_at)
    ]


def test_known_errors_are_bounded(monkeypatch):
    for days in (1, 2, 3, 91):
        at = DatabaseNow(-timedelta(days=days))
        KnownError.objects.create(pk=str(days), first_seen_at=at, last_seen_at=at)
    record()
    assert set(KnownError.objects.in_bulk()) == {"1", "2", "3"}
    monkeypatch.setattr(known_errors, "MAX_KNOWN_ERRORS", 2)
    record()
    assert set(KnownError.objects.in_bulk()) == {"1", "2"}


def test_list_selects_and_prints_errors():
    by_name = JobFactory(group="KeyError")
    failed, waiting, declined = (
        create_failed(),
        create_waiting(),
        create_failed(DECLINED),
    )
    assert listed("--error", "KeyError") == [waiting.pk, failed.pk]
    assert listed("--error", get_cause_id(failed), "--limit", 1) == [waiting.pk]
    assert listed("--search", "KeyError") == [waiting.pk, failed.pk, by_name.pk]
    assert listed("--search", "KeyError", "--status", "failed") == [failed.pk]
    assert listed("--search", "charge", "--message", "card") == [declined.pk]
    errors = [job["error"] for job in jobs("list", "--json")]
    assert errors[0]["message"] == "card declined"
    assert errors[1]["cause"] == get_cause_id(failed)
    assert errors[3] is None


def test_verbs_change_only_jobs_with_the_error():
    failed, waiting, declined = (
        create_failed(),
        create_waiting(),
        create_failed(DECLINED),
    )
    create_waiting(DECLINED)
    options = ("--error", get_cause_id(failed), "--yes", "--json")
    assert jobs("retry", *options)["retried"] == [failed.pk]
    assert jobs("cancel", *options)["cancelled"] == [waiting.pk]
    with pytest.raises(CommandError, match="1 job was not changed"):
        jobs("retry", declined.pk, *options)


def test_verb_checks_the_error_again_after_the_confirmation(monkeypatch):
    job = create_failed()

    def fail_otherwise(*args):
        return Job.objects.update(errors=[DECLINED], claims=2)

    monkeypatch.setattr(job_actions, "_ask_for_confirmation", fail_otherwise)
    with pytest.raises(CommandError, match="1 job was not changed"):
        jobs("retry", "--error", "KeyError")
    assert listed("--status", "failed") == [job.pk]


def test_every_verb_with_filters_applies_the_error_filter():
    """A verb that accepted --error but ignored it would change too many jobs."""
    create_failed(DECLINED, group="g")
    waiting = create_waiting(DECLINED, group="g")
    before = list(Job.objects.values())
    options = ("--error", "KeyError", "--yes")
    for verb in ("retry", "resume", "cancel", "run-now", "delete"):
        jobs(verb, *options)
        jobs(verb, "--group", "g", *options)
        with pytest.raises(CommandError, match="1 job was not changed"):
            jobs(verb, waiting.pk, *options)
    assert list(Job.objects.values()) == before
    assert len(jobs("resume", "--error", "Declined", "--yes", "--json")["retried"]) == 1
