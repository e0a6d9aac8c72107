"""Check the backoffs and the idempotency keys in docs/reference/retries.md."""

import re
from dataclasses import replace

from django_leasequeue import Snooze, backoff
from django_leasequeue.conf import conf
from django_leasequeue.testing import run_jobs, simulate_crash
from tests.manual.shop import append_to_module
from tests.support import documents
from tests.support.processes import ROOT

CHARGE_TASK = """
from django_leasequeue import task
from shop import payments

@task(takes_context=True, max_attempts=2)
def charge(context):
    payments.charge(context.idempotency_key)
"""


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


def test_the_key_lasts_until_the_job_starts_over(manual):
    shop = manual("reference/retries.md").shop
    append_to_module("tasks", CHARGE_TASK)
    charge = shop.payments.charge
    charge.side_effect = [None, Snooze(1), OSError, OSError, None, None]
    job = shop.tasks.charge.dispatch().job
    with simulate_crash():
        run_jobs(through=60, raises=False)
    job.retry()
    run_jobs(through=60)
    job.retry(keep_steps=False)
    run_jobs()
    first, *repeats, retried = [call.args[0] for call in charge.call_args_list]
    assert repeats == [first] * 4
    assert retried != first
    assert re.fullmatch("[0-9a-f]{32}", first)
