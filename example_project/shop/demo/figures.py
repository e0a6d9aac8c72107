"""The counts that the demo reports at the end, and their expected values."""

from typing import NamedTuple

from django.db.models import F, Sum
from shop.demo.processes import IS_WINDOWS
from shop.models import Order, Product, SalesReport, Stocktake, WholesaleOrder

from django_leasequeue.models import Job
from django_leasequeue.states import Status

ORDERS = 60
# How many times the payment provider reports each order's payment.
PAYMENT_REPORTS = 4
# Each order has a booking job and a receipt job. The sales report, the stocktake and the
# wholesale order add three.
JOBS = 2 * ORDERS + 3
SKIPPED = ORDERS * PAYMENT_REPORTS
KILLS = 0 if IS_WINDOWS else 1


class Figure(NamedTuple):
    name: str
    actual: int
    expected: int
    description: str


def collect_figures():
    """Return the actual and expected counts, computed from the job table."""
    jobs = Job.objects.all()
    created, skipped = jobs.count(), total(jobs, "suppressed")
    attempts = total(jobs, "attempts")
    # The column `recoveries` won't do, because a loop's progress resets it.
    stocktake_events = jobs.get(queue="stocktake").timeline()
    recovered = sum(event.kind == "worker_lost" for event in stocktake_events)
    succeeded = jobs.filter(status=Status.SUCCEEDED)
    return [
        Figure(
            "dispatched",
            created + skipped,
            JOBS + SKIPPED,
            "calls of dispatch() that were committed",
        ),
        Figure(
            "skipped",
            skipped,
            SKIPPED,
            "of these: the order had its receipt's job already",
        ),
        # `attempts` counts only runs that ended, so add one run for each recovery.
        Figure(
            "run",
            attempts + recovered,
            JOBS + 2 + KILLS,
            "calls of a task, except those that ended in a wait or sleep",
        ),
        Figure(
            "retried",
            total(jobs.filter(attempts__gt=1), F("attempts") - 1),
            2,
            "of these: the report, until it had its exchange rates",
        ),
        Figure("recovered", recovered, KILLS, "of these: the stocktake, after SIGKILL"),
        Figure("succeeded", succeeded.count(), JOBS, "jobs"),
        Figure("failed", created - succeeded.count(), 0, "jobs"),
    ]


def total(jobs, expression):
    """Return the sum of a field or an expression over the jobs, or 0 if there are none."""
    return jobs.aggregate(total=Sum(expression, default=0))["total"]


def find_inconsistencies(stock):
    """Yield a message for each way in which the shop's data differs from the expected result.

    `stock` is the total number of items in stock before the first order.
    """
    wholesale = WholesaleOrder.objects.get()
    if wholesale.status != WholesaleOrder.Status.CLOSED:
        yield f"the wholesale order is {wholesale.status}, not closed"
    sold = Order.objects.aggregate(pieces=Sum("quantity"))["pieces"]
    sold += wholesale.quantity
    remaining = Product.objects.aggregate(pieces=Sum("stock"))["pieces"]
    if remaining != stock - sold:
        yield f"{remaining} pieces are in stock, not {stock - sold}"
    if Order.objects.count() != ORDERS:
        yield f"there are {Order.objects.count()} orders, not {ORDERS}"
    for column, label in {"receipts": "a receipt", "bookings": "a booking"}.items():
        mismatched = Order.objects.exclude(**{column: 1}).count()
        if mismatched:
            yield f"{mismatched} orders have no or more than {label}"
    report, stocktake = SalesReport.objects.get(), Stocktake.objects.get()
    if report.tries != 3 or not report.text:
        yield f"the report was tried {report.tries} times and says {report.text!r}"
    if stocktake.tries != 1 + KILLS or stocktake.counted != stocktake.shelves:
        yield (
            f"{stocktake.counted} of {stocktake.shelves} shelves were counted, "
            f"in {stocktake.tries} runs"
        )
