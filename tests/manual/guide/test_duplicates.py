"""Tests that the examples in docs/guide/duplicates.md behave as documented."""

from django_leasequeue import Snooze
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support.job_rows import temporary_task


def test_finished_job_holds_its_id_for_a_minute(manual, mailoutbox):
    page = manual("guide/duplicates.md")
    page.run()
    dispatch = page.shop.tasks.send_receipt.dispatch
    run_jobs()
    assert [mail.body for mail in mailoutbox] == ["You paid 9.00."]
    assert dispatch(42).outcome == "skipped"
    with moving_clock() as clock:
        clock.move(61)
        assert dispatch(42).outcome == "added"


def test_unfinished_job_holds_its_id_for_longer(manual):
    page = manual("guide/duplicates.md")
    page.run()
    with moving_clock() as clock:
        clock.move(61)
        assert page.shop.tasks.send_receipt.dispatch(42).outcome == "skipped"


def test_echo_of_a_job_is_skipped(db):
    outcomes = []

    def poll():
        outcomes.append(task.dispatch().outcome)
        if len(outcomes) == 1:
            raise Snooze(60)

    with temporary_task(poll, name="poll", dedup="poll") as task, moving_clock():
        task.dispatch()
        assert [run.word for run in run_jobs(through=120)] == ["snoozed", "succeeded"]
    assert outcomes == ["skipped", "skipped"]
