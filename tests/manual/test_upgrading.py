"""Run the example of docs/reference/upgrading.md."""

from django_leasequeue.testing import run_jobs
from tests.support.factories import JobFactory


def test_renamed_task_runs_waiting_job(manual, mailoutbox):
    manual("reference/upgrading.md").run("Changing your tasks")
    JobFactory(task="shop.tasks.mail_receipt", args=[42])
    run_jobs()
    [mail] = mailoutbox
    assert (mail.subject, mail.body) == ("Your receipt", "You paid 9.00.")
