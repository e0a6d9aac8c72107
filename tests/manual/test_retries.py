"""Run the examples in docs/reference/retries.md, and check its table of backoffs."""

import re
from dataclasses import replace

from django_leasequeue import backoff
from django_leasequeue.conf import conf
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.support import documents
from tests.support.processes import ROOT


def format_duration(seconds):
    parts = {"h": seconds // 3600, "m": seconds // 60 % 60, "s": seconds % 60}
    return " ".join(f"{count:g}{unit}" for unit, count in parts.items() if count)


def test_backoff_table():
    text = (ROOT / "docs/reference/retries.md").read_text()
    [header] = re.findall(r"^\| attempt \|.*", text, re.M)
    backoffs = [eval(code, vars(backoff)) for code in re.findall("`(.*?)`", header)]
    assert backoffs[0] == conf.backoff("default")
    assert [strategy.jitter for strategy in backoffs] == [0.25, 0.25, 0.25, 0]
    rows = documents.table("attempt", text)
    assert rows
    for attempt, *cells in rows:
        for strategy, cell in zip(backoffs, cells, strict=True):
            waits = list(map(replace(strategy, jitter=0), range(1, int(attempt))))
            last, total = format_duration(waits[-1]), format_duration(sum(waits))
            assert cell == f"{last} ({total})"


def test_outcomes(manual):
    page = manual("reference/retries.md")
    shop = page.shop
    shop.shipping.create_label.side_effect = ConnectionError("The carrier is down.")
    page.run()
    run_jobs(through=86 * 60, raises=False)
    ended = Job.objects.order_by("pk").values_list("status", "attempts")
    assert list(ended) == [("failed", 1), ("failed", 10), ("failed", 1)]

    def ship(**fields):
        order = shop.models.Order.objects.create(product_id=7, **fields)
        job = shop.tasks.ship_order.dispatch(order.pk).job
        run_jobs(raises=False)
        job.refresh_from_db()
        errors = [error["exception_class"].split(".")[-1] for error in job.errors]
        return job.status, job.attempts, errors

    assert ship(status="cancelled") == ("cancelled", 0, [])
    assert ship(quantity=51) == ("failed", 1, ["Discard"])
    assert ship() == ("pending", 0, [])
    assert ship(charge_id="ch_1001") == ("pending", 1, ["Retry"])
    shop.shipping.create_label.side_effect = None
    assert ship(charge_id="ch_1001") == ("succeeded", 1, [])
