"""Run the examples in docs/long_work.md."""

from datetime import timedelta

from django_leasequeue.testing import run_jobs


def test_examples(manual):
    page = manual("long_work.md")
    page.run()
    declined = page.shop.tasks.refund_order.dispatch(42).job
    ignored = page.shop.tasks.refund_order.dispatch(42).job
    run_jobs()
    declined.signal("approval", {"approved": False})
    run_jobs(through=timedelta(days=4))
    assert (declined.wait(), ignored.wait()) == ("declined", "nobody answered")
    # Only the refund that the page approves is paid.
    page.shop.payments.refund.assert_called_once()
