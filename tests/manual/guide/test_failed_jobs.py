"""Break a task, and follow docs/guide/failed_jobs.md."""

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.manual.shop import append_to_module
from tests.support.job_rows import claim

CHARGE_TASK = """
from django_leasequeue import task
from shop import payments

@task(takes_context=True)
def pay(context):
    context.step("charge", payments.charge, context.idempotency_key)
    raise OSError
"""


def test_only_the_jobs_of_the_fixed_error_run_again(manual, mailoutbox):
    page = manual("guide/failed_jobs.md")
    errors, pause, fix, retry, reset, _ = page.blocks()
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


def test_only_starting_over_repeats_a_step(manual):
    page = manual("guide/failed_jobs.md")
    append_to_module("tasks", CHARGE_TASK)
    charge = page.shop.payments.charge
    charge.return_value = "ch_1001"
    job, _ = page.shop.tasks.pay.dispatch()
    run_jobs(raises=False)
    job.retry()
    assert len(run_jobs(raises=False)) == 1
    assert charge.call_count == 1
    [start_over] = page.blocks("Start over")
    start_over.code = start_over.code.replace("25", str(job.pk))
    start_over.run()
    run_jobs(raises=False)
    first, second = charge.call_args_list
    assert first != second
