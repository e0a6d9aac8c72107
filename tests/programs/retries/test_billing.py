"""Every spelling of the manual's billing loop charges every customer, despite a deploy."""

import pytest

from tests.programs.execution import Fault
from tests.programs.generator import indent
from tests.programs.retries.execution import run_in_queue
from tests.programs.retries.spellings import (
    CATCHES,
    RAISES,
    RAISES_FROM,
    TALLIES,
    catch,
    catch_in_helper,
)

LOOP = "for item in context.each('customers', [*'abc'], retry_failed=True)"
# The first customer's card is declined until the job is retried.
ERROR = "'Declined' if (item, shop.attempt) == ('a', 1) else None"
CHARGE = f"context.step(item, shop.work, item, error={ERROR})"
DEPLOY = Fault("shutdown", "b")


def write(tally="list", condition="failed", way="except", ending=RAISES[0], value=None):
    body = catch(way, CHARGE, [TALLIES[tally].add])
    loop = [f"failed = {TALLIES[tally].empty}", f"{LOOP}:", *indent(body)]
    lines = [f"failed = {value}"] if value else loop
    lines += [f"if {condition}:", *indent([ending])]
    return "\n".join(["def program(context, shop):", *indent(lines)])


SPELLINGS = {
    **{
        f"{name}, if {condition}": write(name, condition)
        for name, tally in TALLIES.items()
        for condition in tally.conditions
    },
    **{f"caught by {way}": write(way=way) for way in CATCHES[1:]},
    **{ending: write(ending=ending) for ending in RAISES[1:]},
    **{
        ending: write("last error", ending=ending.format("failed"))
        for ending in RAISES_FROM
    },
    "comprehension": write(value=f"[item {LOOP} if {catch_in_helper(CHARGE)}]"),
    "generator": write(value=f"sum(1 {LOOP} if {catch_in_helper(CHARGE)})"),
}


def check_billing(source, **options):
    report = run_in_queue(source, DEPLOY, **options)
    assert report.job.status == "succeeded"
    calls = [(attempt, customer) for attempt, customer, *_ in report.shop.log]
    assert calls == [(1, "a"), (1, "b"), (1, "c"), (2, "a")]


@pytest.mark.parametrize("name", SPELLINGS)
def test_declined_customer_is_charged_by_the_retry(name):
    check_billing(SPELLINGS[name], has_file=True)


@pytest.mark.parametrize("guesses", [True, False])
def test_source_file_is_not_needed(guesses):
    check_billing(write(), has_file=False, guesses=guesses)


def test_form_of_earlier_releases_needs_no_argument():
    check_billing(write().replace(", retry_failed=True", ""), has_file=True)
