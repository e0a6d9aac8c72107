"""How why(), the timeline, the admin and the commands report loops, sleeps and signals."""

from contextlib import suppress
from decimal import Decimal
from itertools import pairwise

import pytest

from django_leasequeue.jobs.steps.reports import MAX_OPEN_STEPS, count_failed_steps
from django_leasequeue.jobs.why.causes import CauseKind
from django_leasequeue.jobs.why.obstacles import PendingState
from django_leasequeue.management.reports.job_reports import MAX_SHOWN_STEPS
from django_leasequeue.models import Job
from django_leasequeue.tasks.origins import dispatched_by
from django_leasequeue.testing import moving_clock
from django_leasequeue.utils.time_formats import format_local_time
from django_leasequeue.worker import run_job
from django_leasequeue.worker.reporting.drain import describe_pending_jobs
from tests.admin.pages import (
    JOBS,
    create_step,
    field_text,
    get_job_page,
    listed_ids,
    page,
)
from tests.database.jobs.why.test_obstacles import WORKER_OPTIONS
from tests.database.management.commands.test_jobs import jobs  # noqa: F401
from tests.support.factories import JobFactory
from tests.support.job_rows import capture_statements, claim
from tests.support.long_work import job_of
from tests.support.long_work_reports import (
    DAY,
    SECRET,
    advance,
    ask_every_other_day,
    make_sleeping_job,
    make_waiting_job,
    order,
    order_task_fixture,  # noqa: F401
)

pytestmark = [pytest.mark.server, pytest.mark.django_db(databases=["default", "other"])]


@pytest.fixture
def command(jobs):  # noqa: F811
    return jobs


def get_kinds(job):
    return [cause.kind for cause in job.why()]


def get_named_events(job):
    return [event for event in job.timeline() if "name" in event.data]


def test_why_and_timeline_follow_the_job(order_task):
    job = make_waiting_job(order_task, fail_attempt=1)
    [cause] = job.why()
    assert cause.kind is CauseKind.AWAITS_SIGNAL
    assert (cause.data["name"], cause.data["until"]) == ("approval", job.run_at)
    assert f"manage.py jobs signal {job.pk} approval" in cause.sentence

    with dispatched_by("ann"):
        job.signal("approval", SECRET)
    assert get_kinds(job) == ["next", CauseKind.SIGNAL_STORED]
    assert SECRET not in repr(job.why())

    [cause] = advance(job).why()
    assert cause.kind is CauseKind.SLEEPING
    assert f"in “trial” until {format_local_time(job.run_at)}" in cause.sentence

    events = get_named_events(advance(job, through=15 * DAY))
    assert [event.kind for event in events] == [
        *("step", "loop_began", "loop_ended", "wait_began", "signalled"),
        *("signal_received", "sleep_began", "sleep_ended"),
    ]
    assert events[2].data == {"name": "items", "round": 1, "done": 5, "total": 5}
    assert events[4].words == "Signal “approval” sent by ann."
    assert events[5].detail == f'"{SECRET}"'


@pytest.mark.parametrize("replays", [0, 1])
def test_timeline_has_a_claim_after_each_wait(order_task, replays):
    job = make_sleeping_job(order_task)
    for _ in range(replays):
        Job.objects.filter(pk=job.pk).run_now()
        advance(job)
    events = advance(job, through=15 * DAY).timeline()
    after_claims = [b.kind for a, b in pairwise(events) if a.kind == "claimed"]
    assert after_claims == ["step", "signal_received", "sleep_ended"]
    assert sum(e.data["count"] for e in events if e.kind == "more_claims") == replays
    assert events[-1].words.startswith("Succeeded. Its last run took")


@pytest.mark.django_db(transaction=True)
def test_log_says_what_the_job_waits_for(caplog):
    caplog.set_level("INFO", "django_leasequeue")
    with job_of(order) as job:
        run_job(job.pk)
        job.signal("approval")
        run_job(job.pk)
    wait, sleep = [record for record in caplog.records if hasattr(record, "retry_in")]
    assert wait.message.endswith("to wait up to 86400.0 s for the signal 'approval'")
    assert wait.signal == "approval"
    assert sleep.message.endswith("to sleep for 1209600.0 s")


def test_suggested_command_works_for_a_name_like_an_option(order_task, command):
    job = make_waiting_job(order_task, name="-x7")
    suggested = job.why()[0].sentence.partition("manage.py jobs ")[2]
    assert command(*suggested.replace("[VALUE].", "7").split()).code == 0
    assert advance(job, through=15 * DAY).result == 7


def test_loop_position(order_task):
    job = advance(order_task.dispatch(fail_item=3).job)
    retry, loop = job.why()
    assert (retry.kind, loop.kind) == ("retry_later", CauseKind.IN_LOOP)
    assert "“items” continues at 3 of 5" in loop.sentence
    assert "has reached 3 of 5" in get_named_events(job)[-1].words
    Job.objects.filter(pk=job.pk).run_now()
    claim()
    assert "“items” is at 3 of 5" in job.why()[-1].sentence


def test_loop_position_with_a_key_longer_than_the_prefix():
    job = JobFactory(claims=1)
    position = {"done": 3, "total": 5, "key": "é" * 255}
    create_step(job, kind="loop", name="loop:a:b", result=position)
    assert job.why()[-1].data == {"name": "a:b", "done": 3, "total": 5}


def test_timed_out_wait(order_task, command):
    job = make_waiting_job(order_task)
    with moving_clock() as clock:
        clock.move(DAY + 1)
        assert "awaits_signal" not in get_kinds(job)
        assert "its time was up" in command("show", job.pk).out
        advance(job)
    assert get_named_events(job)[-1].kind == "wait_timed_out"
    assert "timed out at" in command("show", job.pk).out
    output = command("signal", job.pk, "approval", "--json")
    assert (output.code, output.json["outcome"]) == (1, "refused")


def test_only_unreceived_signals_outlast_their_round(order_task, command):
    job = make_sleeping_job(order_task)
    job.signal("refund")
    job.cancel()
    assert "unfinished when the job ended" in command("show", job.pk).out
    job.retry(keep_steps=False)
    Job.objects.filter(pk=job.pk).change(delay=60)
    assert get_kinds(job) == ["due_later", "signal_stored"]
    assert command("list", "--json").json[0]["state"] == "scheduled"
    shown = command("show", job.pk, "--json").json
    assert [signal["name"] for signal in shown["signals"]] == ["refund"]
    assert shown["sleeps"] == shown["loops"] == []


def test_many_early_signals_hide_neither_the_wait_nor_each_other(order_task):
    job = make_waiting_job(order_task)
    names = [f"{number}{'é' * 190}" for number in range(MAX_OPEN_STEPS + 1)]
    for name in names:
        job.signal(name)
    assert get_kinds(job) == [
        "awaits_signal",
        *["signal_stored"] * (MAX_OPEN_STEPS - 1),
    ]
    assert job.events.count("signalled") < len(names)
    assert [e.data["name"] for e in job.timeline() if e.kind == "signalled"] == names


def test_ordinary_job_costs_no_query_for_steps():
    retrying, new = JobFactory(scheduled=True, claims=1, attempts=1), JobFactory()
    create_step(retrying, name="charge")
    with capture_statements() as statements:
        retrying.why()
        new.timeline()
    assert not [sql for sql in statements if "result_prefix" in sql]
    retrying.signal("approval")
    with capture_statements() as statements:
        retrying.why()
    assert len([sql for sql in statements if "result_prefix" in sql]) == 1


def test_states_tell_sleeps_and_waits_from_retries(order_task, command, admin_client):
    sleeping = make_sleeping_job(order_task, fail_attempt=1)
    moved = make_waiting_job(order_task, fail_attempt=1)
    Job.objects.filter(pk=moved.pk).change(delay=3600)
    assert get_kinds(moved) == ["due_later", "awaits_signal"]
    # This job is run early, and fails before it gets back to its sleep.
    failing = make_sleeping_job(order_task)
    Job.objects.filter(pk=failing.pk).update(kwargs={"fail_attempt": 1})
    Job.objects.filter(pk=failing.pk).run_now()
    advance(failing)
    Job.objects.filter(pk=failing.pk).change(delay=3600)
    assert get_kinds(failing) == ["retry_later", "sleeping"]

    states = {
        sleeping.pk: "sleeping",
        moved.pk: "awaits_signal",
        failing.pk: "retrying",
    }
    listed = command("list", "--json").json
    assert {job["id"]: job["state"] for job in listed} == states
    for state in (*states.values(), PendingState.SCHEDULED):
        expected = [pk for pk in states if states[pk] == state]
        matches = command("list", "--state", state, "--json").json
        assert [job["id"] for job in matches] == expected
        assert listed_ids(admin_client, f"?state={state}") == expected
    for text in (
        command("list", "--state=sleeping").out,
        page(admin_client, f"{JOBS}?state=sleeping"),
    ):
        assert "trial" in text
        assert "an earlier failure" not in text
    assert [job["id"] for job in listed if job["error"]] == [failing.pk]
    assert "3 not due yet" in describe_pending_jobs(WORKER_OPTIONS)

    Job.objects.filter(pk=failing.pk).run_now()
    advance(failing)
    output = command("cancel", "--state=sleeping", "--yes", "--json")
    assert output.json["cancelled"] == [sleeping.pk, failing.pk]


def test_commands_warn_that_a_new_due_time_ends_no_sleep(order_task, command):
    job, delayed = make_sleeping_job(order_task), JobFactory(scheduled=True)
    warning = f"go back to waiting: {job.pk}."
    assert warning in command("change", job.pk, "--delay=1h", "--yes").err
    assert not command("change", job.pk, "--priority=5", "--yes").err
    assert warning in command("run-now", job.pk, delayed.pk, "--yes").err
    assert get_kinds(job) == ["next", "sleeping"]


@pytest.mark.parametrize(
    ("order_task", "is_shown"),
    [({}, True), ({"redact": ["return"]}, False)],
    indirect=["order_task"],
)
def test_show(order_task, command, is_shown):
    job = make_sleeping_job(order_task)
    text, as_json = command("show", job.pk), command("show", job.pk, "--json")
    assert [step["name"] for step in as_json.json["steps"]] == ["charge"]
    steps, others = text.out.split("Loops, sleeps and signals:")
    assert "trial" not in steps
    assert "sleeping until" in others
    assert "5 done" in others
    for output in (text.out, as_json.out):
        assert (SECRET in output, '"key"' in output) == (is_shown, is_shown)


def run_steps(failing, succeeding=()):
    """Return a succeeded job that has called steps with these names, the failing ones first."""

    def call_steps(context):
        for name in failing:
            with suppress(ValueError):
                context.step(name, int, "not a number")
        for name in (*succeeding, "last"):
            context.step(name, lambda: None)

    with job_of(call_steps) as job:
        assert advance(job).status == "succeeded"
    return job


@pytest.mark.parametrize("later_steps", [0, MAX_SHOWN_STEPS + 1])
def test_failed_steps_of_the_round_are_counted(command, admin_client, later_steps):
    label = "Steps with an error and no result"
    job = run_steps(["a:1", "a:1", "a:2", "b"], ["b", *map(str, range(later_steps))])
    assert field_text(get_job_page(admin_client, job), "failed_steps") == "2"
    assert f"{label}: 2\n" in command("show", job.pk).out
    assert command("show", job.pk, "--json").json["failed_steps"] == 2
    job.retry(keep_steps=False)
    assert label not in get_job_page(admin_client, job) + command("show", job.pk).out
    assert command("show", job.pk, "--json").json["failed_steps"] == 0


@pytest.mark.parametrize("length", [1, 235, 236, 237, 255])
def test_failed_steps_are_told_apart_by_their_full_names(length):
    names = [end.rjust(length, "🙂") for end in "aAä "]
    assert count_failed_steps(run_steps(names * 2, names[:1])) == 3


def test_counting_failed_steps_reads_no_details_of_errors_with_short_names():
    job = run_steps("abc")
    with capture_statements() as statements:
        assert count_failed_steps(job) == 3
    errors, results = statements
    assert "details" not in errors + results


def test_signal_command(order_task, command):
    job = make_waiting_job(order_task)
    assert "but for 'approval'" in command("signal", job.pk, "aproval").err
    output = command("signal", job.pk, "approval", 'Decimal("1.10")', "--by", "ann")
    assert (output.code, output.err) == (0, "")
    assert get_named_events(job)[-1].data["by"] == "manage.py jobs signal: ann"
    output = command("signal", job.pk, "approval", "-1", "--json")
    assert output.code == 1
    assert output.json == {"id": job.pk, "name": "approval", "outcome": "duplicate"}
    assert advance(job, through=15 * DAY).result == Decimal("1.10")


def test_signal_command_refuses_a_late_signal(command):
    with job_of(ask_every_other_day) as job:
        advance(job, through=1.5 * DAY)
    output = command("signal", job.pk, "approval", "--json")
    assert (output.code, output.json["outcome"]) == (1, "refused")
    assert "has timed out" in output.err


def test_signal_command_refuses_invalid_input(command):
    job = JobFactory()
    for arguments, code, message in [
        ((job.pk, "a", SECRET), 2, "needs double quotes"),
        ((job.pk, "a", "NaN"), 2, "nan"),
        ((job.pk, ""), 2, "1 to 200 characters"),
        ((10**30, "a"), 1, "There is no job"),
        ((JobFactory(failed=True).pk, "a"), 1, "the job has failed"),
    ]:
        output = command("signal", *arguments)
        assert output.code == code
        assert message in output.err
        assert SECRET not in output.err
    assert not job.steps.exists()


def test_suggested_command_names_another_database(command):
    job = JobFactory(using="other", scheduled=True, claims=1)
    job.steps.create(
        name="signal:go on",
        kind="signal",
        round=1,
        attempt=1,
        seconds=0,
        recorded_at=job.created_at,
        wake_at=job.run_at,
    )
    assert f"signal --database other {job.pk} 'go on'" in job.why()[0].sentence
    assert command("signal", "--database", "other", job.pk, "go on").code == 0
    assert get_kinds(job)[-1] == "signal_stored"
