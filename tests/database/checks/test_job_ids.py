"""Tests for check W131, its hint, and the manual's statements for emptying the queue."""

import io
import re
import uuid
from unittest import mock

import pytest
from django.apps import apps
from django.core.checks import run_checks
from django.core.management import CommandError, call_command
from django.db import connection, models, transaction
from django.test.utils import CaptureQueriesContext

from django_leasequeue import Rate, Snooze, db
from django_leasequeue.checks import job_ids
from django_leasequeue.checks.job_ids import JOB_ID_COLUMNS, check_job_ids
from django_leasequeue.checks.servers import fetch_rows
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import SignalTimeout
from django_leasequeue.models import (
    Dependency,
    Job,
    Queue,
    Schedule,
    Slots,
    StackRequest,
    Step,
    Submission,
    WaitingJob,
    WaitingLine,
)
from django_leasequeue.states import Status
from django_leasequeue.testing import moving_clock, run_jobs
from tests import tasks
from tests.support import documents
from tests.support.job_rows import temporary_task
from tests.support.processes import ROOT
from tests.support.scheduling import create_schedule

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]

PAGE = (ROOT / "docs/reference/jobs.md").read_text()
[RECIPE] = documents.blocks("sql", PAGE)
CALLS = []


def execute(script):
    with connection.cursor() as cursor:
        for statement in filter(str.strip, script.split(";")):
            cursor.execute(statement)


def truncate_jobs():
    """Empty only the job table, and restart its ids."""
    execute(
        {
            "postgresql": "DELETE FROM leasequeue_job; "
            "ALTER TABLE leasequeue_job ALTER id RESTART",
            "mysql": "DELETE FROM leasequeue_job; "
            "ALTER TABLE leasequeue_job AUTO_INCREMENT = 1",
            "sqlite": "DELETE FROM leasequeue_job; "
            "DELETE FROM sqlite_sequence WHERE name = 'leasequeue_job'",
        }[connection.vendor]
    )


def check():
    return list(check_job_ids("default"))


@pytest.fixture(autouse=True)
def restart_ids():
    truncate_jobs()


@pytest.fixture
def refund():
    def refund(context, who):
        account = context.step("account", lambda: f"account of {who}")
        return context.wait_for("approval", timeout=3600) and account

    with temporary_task(refund, name="refund", takes_context=True):
        yield lambda who: Job.objects.dispatch("refund", args=[who]).job


def approve(job):
    job.signal("approval", True)
    run_jobs()
    job.refresh_from_db()
    return job.result


@pytest.fixture
def busy_queue(refund):
    """Give each table that names jobs a row."""
    first = refund("first")
    approve(first)
    limited = tasks.add.using(rate=Rate("rate", 1, per=3600), concurrency="key")
    limited.dispatch(1, 2)
    waiting = limited.dispatch(1, 2).job
    tasks.add.using(concurrency="other key", dedup="id").dispatch(1, 2)
    tasks.add.using(group="group", dedup="id").dispatch(1, 2)
    tasks.add.using(after=[waiting], expires=3600, group="group").dispatch(1, 2)
    tasks.add.using(after_group="group").dispatch(1, 2)
    run_jobs()
    create_schedule(name="nightly", last_job=first.pk)
    Submission.objects.create(pk=uuid.uuid4(), job=first.pk, created_at=DatabaseNow())
    StackRequest.objects.create(
        job_id=first.pk, token=uuid.uuid4(), requested_at=DatabaseNow()
    )
    assert len(get_used_columns()) == len(JOB_ID_COLUMNS)
    assert Slots.objects.exists() and WaitingLine.objects.exists()


def get_used_columns():
    return [
        (model, column)
        for model, column in JOB_ID_COLUMNS
        if model.objects.filter(**{f"{column}__isnull": False}).exists()
    ]


def test_hint_keeps_a_new_job_from_using_the_steps_of_an_old_one(refund):
    assert approve(refund("first")) == "account of first"
    truncate_jobs()
    messages = run_checks(databases=["default"])
    [warning] = [one for one in messages if one.id == "leasequeue.W131"]
    assert "in leasequeue_step: these name ids up to 1, but the next id is 1." in (
        warning.msg
    )
    execute(warning.hint)
    assert check() == [] and not Step.objects.exists()
    second = refund("second")
    run_jobs()
    assert Job.objects.get().status == Status.PENDING
    assert approve(second) == "account of second"


def test_job_that_has_taken_over_steps_is_mended_as_the_message_says(refund):
    approve(refund("first"))
    approve(refund("second"))
    truncate_jobs()
    refund("third")
    [warning] = check()
    Job.objects.all().remove()
    execute(warning.hint)
    assert approve(refund("third")) == "account of third"


def test_each_column_is_checked(busy_queue):
    for model, column in JOB_ID_COLUMNS:
        with transaction.atomic():
            row = model.objects.filter(**{f"{column}__isnull": False}).first()
            model.objects.filter(pk=row.pk).update(**{column: 1000})
            [warning] = check()
            assert (
                f"in {model._meta.db_table}: these name ids up to 1000" in warning.msg
            )
            transaction.set_rollback(True)


def test_no_column_is_forgotten():
    columns = {
        (model, field.attname)
        for model in apps.get_app_config("leasequeue").get_models()
        for field in model._meta.concrete_fields
        if model._meta.concrete_model is not Job
        and (
            field.related_model is Job
            or (isinstance(field, models.BigIntegerField) and "job" in field.name)
        )
    }
    assert columns == set(JOB_ID_COLUMNS)


def test_hint_spares_the_rows_of_new_jobs(busy_queue, refund):
    highest = Job.objects.latest("pk").pk
    truncate_jobs()
    kept = refund("second")
    [warning] = check()
    assert "the next id is 2." in warning.msg and "remove those jobs" in warning.msg
    execute(warning.hint)
    assert check() == [] and not Dependency.objects.exists()
    assert set(Step.objects.values_list("job_id", flat=True)) == {kept.pk}
    new = tasks.add.using(expires=3600, after_group="group").dispatch(1, 2).job
    assert new.pk > highest
    run_jobs()
    assert Job.objects.get(pk=new.pk).result == 3


def test_hint_can_be_run_after_the_ids_have_been_used_again(refund):
    approve(refund("first"))
    truncate_jobs()
    [warning] = check()
    *_, last = (refund("other") for _ in range(3))
    execute(warning.hint)
    assert refund("next").pk > last.pk


def test_rows_that_outlive_a_removed_job_are_not_reported(busy_queue):
    assert check() == []
    Job.objects.pending().cancel()
    Job.objects.all().remove()
    assert not Job.objects.exists() and WaitingJob.objects.exists()
    assert check() == []


@pytest.mark.parametrize("query", range(len(JOB_ID_COLUMNS) + 2))
def test_dispatch_and_removal_between_the_queries_are_not_reported(query):
    def dispatch_and_remove():
        tasks.add.using(expires=3600).dispatch(1, 2)
        Job.objects.all().remove()

    remaining = [query]

    def interrupt(function):
        def call(*args):
            if remaining[0] == 0:
                dispatch_and_remove()
            remaining[0] -= 1
            return function(*args)

        return mock.patch.object(job_ids, function.__name__, call)

    dispatch_and_remove()
    assert check() == []  # A cache of the counter would now be filled.
    with interrupt(job_ids._get_highest), interrupt(job_ids._read_next_id):
        assert check() == []
    assert remaining[0] < 0


def test_tables_that_can_be_large_have_an_index_for_the_check():
    with connection.cursor() as cursor:
        unindexed = {
            model
            for model, column in JOB_ID_COLUMNS
            if not any(
                one["columns"][:1] == [column]
                and (one["index"] or one["unique"] or one["primary_key"])
                for one in connection.introspection.get_constraints(
                    cursor, model._meta.db_table
                ).values()
            )
        }
    assert unindexed == {Schedule, StackRequest, Submission}
    with CaptureQueriesContext(connection) as queries:
        check()
    assert all(query["sql"].startswith("SELECT MAX(") for query in queries)


@pytest.mark.skipif(connection.vendor != "mysql", reason="MySQL and MariaDB only")
def test_hidden_counter_is_not_taken_for_a_restarted_one(busy_queue):
    execute("DELETE FROM leasequeue_job")
    [[mode]] = fetch_rows(connection, "SELECT @@sql_mode")
    execute("SET sql_mode = 'ANSI'")
    try:
        assert check() == []
    finally:
        execute(f"SET sql_mode = '{mode}'")


@pytest.mark.parametrize("is_silenced", [False, True])
def test_starting_worker_reports_it(refund, is_silenced, settings, caplog):
    approve(refund("first"))
    truncate_jobs()
    settings.SILENCED_SYSTEM_CHECKS = ["leasequeue.W131"] if is_silenced else []
    call_command("runjobs", "--in-process", "--drain", skip_checks=False)
    assert ("(leasequeue.W131)" in caplog.text) is not is_silenced


def test_worker_refuses_to_start_if_new_jobs_would_inherit_dependencies():
    tasks.add.using(after=tasks.add.dispatch(1, 2).job).dispatch(3, 4)
    truncate_jobs()
    with pytest.raises(CommandError, match="W131"):
        call_command("runjobs", "--in-process", "--drain")


@pytest.mark.parametrize("verb", ["DELETE FROM", "TRUNCATE"])
def test_statements_of_the_manual_empty_the_queue(busy_queue, refund, verb):
    if (verb, connection.vendor) == ("TRUNCATE", "sqlite"):
        pytest.skip("SQLite has no TRUNCATE")
    Queue.objects.pause("paused")
    execute(RECIPE.replace("DELETE FROM", verb))
    assert not (Job.objects.exists() or get_used_columns() or Slots.objects.exists())
    assert Schedule.objects.exists() and Queue.objects.get().paused_at
    truncate_jobs()
    assert check() == []
    assert approve(refund("second")) == "account of second"
    limited = tasks.add.using(rate=Rate("rate", 1, per=3600), concurrency="key")
    first = limited.dispatch(1, 2).job
    tasks.add.using(after=[first], expires=3600, group="group").dispatch(1, 2)
    tasks.add.using(after_group="group").dispatch(1, 2)
    run_jobs()
    assert {job.status for job in Job.objects.all()} == {Status.SUCCEEDED}


def test_dumpdata_command_of_the_manual_omits_the_queue(busy_queue):
    [command] = re.findall(r"`(dumpdata .*?)`", PAGE)
    output = io.StringIO()
    call_command(*command.split(), stdout=output)
    assert '"model": "leasequeue.' not in output.getvalue()


def charge(context, who):
    return context.step("charge", lambda: CALLS.append(who) or who)


def charge_atomically(context, who):
    return context.atomic_step("charge", lambda: who)


def charge_in_second_run(context, who):
    if context.fence[1] == 1:
        raise Snooze(0)
    return charge(context, who)


def charge_in_loop(context, who):
    context.each("cards", [who], lambda card: CALLS.append(card))
    return who


def approve_own_job(context, who):
    context.step("ask", Job.objects.get().signal, "approval", who)
    return context.wait_for("approval", 60)


def time_out(context, who):
    if who == "first":
        return approve_own_job(context, who)
    with pytest.raises(SignalTimeout):
        context.wait_for("approval", 0)
    return who


@pytest.mark.parametrize(
    "function",
    [
        charge,
        charge_atomically,
        charge_in_second_run,
        charge_in_loop,
        approve_own_job,
        time_out,
    ],
)
def test_job_with_a_reused_id_has_only_its_own_steps(function):
    def pay(context, who):
        result = function(context, who)
        context.sleep("pause", 2000)  # A second sleep would outlast run_jobs().
        return result

    CALLS.clear()
    with (
        temporary_task(pay, takes_context=True, max_attempts=1) as task,
        moving_clock(),
    ):
        for who in ("first", "second"):
            truncate_jobs()
            job = task.dispatch(who).job
            assert "snoozed" in [run.word for run in run_jobs(through=3600)]
            assert (job.pk, job.wait()) == (1, who)
    charges = function in (charge, charge_in_second_run, charge_in_loop)
    assert (["first", "second"] if charges else []) == CALLS


def test_steps_survive_a_clock_that_is_set_back(refund):
    with moving_clock() as clock:
        clock.move(3600)
        job = refund("first")
    Job.objects.all().run_now()
    job.signal("approval", True)
    run_jobs()
    assert job.wait() == "account of first"
    assert db.find_inherited_steps(Job.objects.all(), job.pk) == []
