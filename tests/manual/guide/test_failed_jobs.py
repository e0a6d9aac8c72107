"""Break a task, and follow docs/guide/failed_jobs.md."""

import pytest

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.manual.shop import append_to_module


@pytest.mark.parametrize("verb", ["retry", "resume --keep-steps"])
def test_only_the_jobs_of_the_fixed_error_run_again(manual, mailoutbox, verb):
    page = manual("guide/failed_jobs.md")
    errors, pause, fix, retry = page.blocks()
    if verb != "retry":
        retry.code = retry.code.replace("retry", verb).replace("Retried: 24 jobs.", "")
    append_to_module("tasks", fix.code.replace("order.email", "order.mail"))
    for order_id in [13, *[42] * 24]:
        page.shop.tasks.send_receipt.dispatch(order_id)
    run_jobs(raises=False)
    errors.run()
    pause.run()
    page.shop.tasks.send_receipt.dispatch(42)
    assert not run_jobs()
    fix.run()
    retry.run()
    run_jobs()
    assert page.exit_codes == [0, 0, 0, 0]
    assert len(mailoutbox) == 25
    assert Job.objects.get(status="failed").args == [13]
