"""Tests that the commands in docs/guide/workers.md run jobs as documented."""

from django_leasequeue.models import Job


def test_worker_sends_the_receipt(manual, mailoutbox):
    page = manual("guide/workers.md")
    task, worker, reloading_worker = page.blocks()
    task.run()
    for command in (worker, reloading_worker):
        page.shop.tasks.send_receipt.dispatch(42)
        command.run()
    assert [mail.body for mail in mailoutbox] == ["You paid 9.00."] * 2
    assert {job.queue for job in Job.objects.all()} == {"mail"}
