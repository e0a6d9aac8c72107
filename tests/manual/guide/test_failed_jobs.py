"""Break a task, and follow docs/guide/failed_jobs.md."""

import pytest

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.manual.shop import append_to_module
from tests.support.job_rows import claim


@pytest.mark.parametrize("verb", ["retry", "resume --keep-steps"])
def test_only_the_jobs_of_the_fixed_error_run_again(manual, mailoutbox, verb):
    page = manual("guide/failed_jobs.md")
    errors, pause, fix, retry, reset = page.blocks()
    if verb != "retry":
        retry.code = retry.code.replace("retry", verb).replace(
            "Retried: 24 jobs.\n", ""
        )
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
    first = claim() + claim()
    assert len(first) == 2
    reset.run()
    rest = claim() + claim()
    assert len(rest) == 23
    for job in first + rest:
        Job.objects.release(job.token, [job.id])
    run_jobs()
    assert set(page.exit_codes) == {0}
    assert len(mailoutbox) == 25
    assert Job.objects.get(status="failed").args == [13]
