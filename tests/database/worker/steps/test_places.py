"""Tests that a record serves one place in its task."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_leasequeue.exceptions import JobFailed, SignalRefused, SignalTimeout
from django_leasequeue.jobs.steps import records
from django_leasequeue.models import Job, Step
from django_leasequeue.testing import moving_clock, run_jobs
from django_leasequeue.worker.steps import journal
from tests.support.long_work import Record, finish, job_of, outcomes

pytestmark = [pytest.mark.server, pytest.mark.spread, pytest.mark.django_db]
CALLS = {
    "step": lambda context: context.step("shared", int),
    "atomic step": lambda context: context.atomic_step("shared", int),
    "sleep": lambda context: context.sleep("shared", 1),
    "wait": lambda context: context.wait_for("shared", 1),
    "wait that times out": lambda context: context.wait_for("unanswered", 1),
    "loop": lambda context: context.each("shared", [1], repr),
}


def assert_refused(function):
    with job_of(function, max_attempts=5) as job:
        job.signal("shared")
        with pytest.raises(JobFailed, match="its name was already used"):
            run_jobs(through=3600)
    assert Job.objects.get().attempts == 1


@pytest.mark.parametrize("pause", [0, 60])
@pytest.mark.parametrize("kind", CALLS)
def test_two_items_cannot_share_a_name_even_if_the_task_catches_the_refusal(
    kind, pause
):
    paid = Record()

    def pay(context):
        def handle_invoice(invoice):
            context.sleep(f"pause:{invoice}", pause)
            with contextlib.suppress(Exception):
                CALLS[kind](context)
            context.step(f"pay:{invoice}", paid.append, invoice)

        context.each("invoices", [1, 2, 3], handle_invoice)

    assert_refused(pay)
    assert paid == [1]


def test_record_without_a_place_serves_only_the_first_item_that_asks():
    def ship(context):
        def handle_order(order):
            context.sleep(f"before:{order}", 60)
            context.step("label", int)
            context.step(f"age:{order}", Step.objects.update, details=None)
            context.sleep(f"after:{order}", 60)

        context.each("orders", [1, 2], handle_order)

    assert_refused(ship)


@pytest.mark.django_db(transaction=True)
def test_thread_belongs_to_the_current_item():
    def step_in_thread(context):
        with contextlib.closing(connection):
            context.step("shared", int)

    def ship(context):
        with ThreadPoolExecutor(1) as pool:

            def handle_order(order):
                context.sleep(f"pause:{order}", 60)
                pool.submit(step_in_thread, context).result()

            context.each("orders", [1, 2], handle_order)

    assert_refused(ship)


def in_loop(context, name, function):
    def handle(_):
        context.step("mail", function)

    context.each(name, [1], handle)


def in_step(context, name, function):
    context.step(name, context.step, "mail", function)


def at_top_level(context, name, function):
    context.step("mail", function)


@pytest.mark.parametrize("first", [in_loop, in_step, at_top_level])
@pytest.mark.parametrize("second", [in_loop, in_step, at_top_level])
class TestTwoPlaces:
    def test_shared_name_is_refused_across_a_sleep(self, first, second):
        def mail_twice(context):
            first(context, "a", int)
            context.sleep("pause", 60)
            second(context, "b", int)

        assert_refused(mail_twice)

    def test_deploy_can_move_a_step_but_not_out_of_a_finished_one(self, first, second):
        def old(context):
            first(context, "a", int)
            context.sleep("pause", 60)

        def new(context):
            context.step("a", int)
            context.each("a", [1], repr)
            context.sleep("pause", 60)
            second(context, "b", pytest.fail)

        with job_of(old, name="moved") as job:
            assert outcomes() == ["snoozed"]
        with job_of(new, name="moved") as other:
            other.cancel()
            run_jobs(through=3600, raises=False)
        job.refresh_from_db()
        if first is at_top_level:
            assert job.status == "succeeded"
        else:
            # Such a record looks the same as that of another call with the same name.
            assert "its name was already used inside" in job.errors[-1]["message"]


@pytest.mark.parametrize("in_steps", [False, True])
@pytest.mark.parametrize(("sent_after", "reminders"), [(50, 0), (250, 1), (450, 2)])
def test_task_waits_again_and_gets_an_answer(sent_after, reminders, in_steps):
    sent = []

    def refund(context):
        for n in range(3):
            try:
                if in_steps:
                    answer = context.step("ask", context.wait_for, "approval", 100)
                else:
                    answer = context.wait_for("approval", 100)
                break
            except SignalTimeout:
                context.sleep(f"grace:{n}", 100)
                context.step(f"remind:{n}", sent.append, n)
        assert not Job.objects.get().signal("approval", "again")
        context.sleep("last", 1)
        return [answer, n]

    with job_of(refund) as job, moving_clock():
        run_jobs(through=sent_after)
        assert [job.signal("approval", "yes"), job.signal("approval", "no")] == [
            True,
            False,
        ]
        run_jobs(through=3600)
        assert (job.wait(), len(sent)) == (["yes", reminders], reminders)


def test_signal_wakes_a_second_wait_that_a_resume_has_reopened():
    def refund(context):
        with contextlib.suppress(SignalTimeout):
            return ["first", context.wait_for("approval", 60)]
        return ["second", context.wait_for("approval", 60)]

    with job_of(refund) as job, moving_clock():
        assert outcomes(through=200, raises=False)[-1] == "failed"
        job.resume(keep_steps=True)
        assert outcomes() == ["snoozed"]
        job.signal("approval", "yes")
        assert outcomes() == ["succeeded"] and job.wait() == ["second", "yes"]


def test_late_signal_does_not_change_a_timeout():
    def refund(context):
        with contextlib.suppress(SignalTimeout):
            return context.wait_for("approval", 60)
        context.sleep("grace", 600)
        return "nobody answered"

    with job_of(refund) as job, moving_clock():
        run_jobs(through=100)
        with pytest.raises(SignalRefused):
            job.signal("approval", "late")
        assert outcomes(through=3600) == ["succeeded"]
        assert job.wait() == "nobody answered"


def test_skipping_takes_the_same_statements_for_any_number_of_records():
    def count_statements_of_replay(polls):
        def poll(context):
            for n in range(polls):
                assert context.step(f"poll:{n}", int, n) == n
                context.sleep(f"pause:{n}", 0)
                context.each(f"rows:{n}", [1], repr)
            context.sleep("last", 60)

        with job_of(poll):
            run_jobs()
            with CaptureQueriesContext(connection) as queries:
                assert outcomes(through=61) == ["succeeded"]
        return sum("leasequeue_step" in query["sql"] for query in queries)

    assert count_statements_of_replay(1) == count_statements_of_replay(15)


def test_records_and_results_are_read_in_pages(monkeypatch):
    for module in (records, journal):
        monkeypatch.setattr(module, "RECORDS_PER_QUERY", 2)
    monkeypatch.setattr(journal, "MAX_BATCH_BYTES", 7)
    names, calls = ["b", "a ", "A", "a", "á", "c"], []

    def many(context):
        results = [context.step(n, lambda n: calls.append(n) or n, n) for n in names]
        context.sleep("pause", 60)
        return results

    assert finish(many) == calls == names
