"""Pairs of tasks that make the same calls and raise alike, but need different work.

0.2.0 documents both halves of each pair. They are why steps/legacy/ looks at the task.
"""

import json
import logging
from contextlib import nullcontext, suppress
from itertools import islice
from logging.handlers import BufferingHandler

import pytest

from django_leasequeue.exceptions import JobFailed
from django_leasequeue.testing import simulate_shutdown
from tests.support.long_work import Service, finish

pytestmark = pytest.mark.filterwarnings("ignore:.*lacks the failures")
both = pytest.mark.parametrize("first", [True, False])


@both
def test_own_raise_or_outage(first):
    service = Service(card=[OSError()])

    def collects(context):
        failed = []
        for name in ("card", "invoice"):
            try:
                context.step(name, service, name)
            except OSError:
                failed.append(name)
        if failed:
            raise ValueError

    def falls_back(context):
        for name in ("card", "invoice"):
            with suppress(OSError):
                context.step(name, service, name)
                break
        json.loads("" if context.attempt == 1 else "1")

    finish(collects if first else falls_back, max_attempts=2)
    assert service.calls.count("card") == (2 if first else 1)


@both
def test_item_is_listed_or_left_out(first):
    service = Service(a=[OSError()], b=[OSError()])

    def task(context):
        failed = []
        for name in context.each("orders", [*"abc"]):
            try:
                context.step(name, service, name)
            except OSError:
                if first or name == "b":
                    failed.append(name)
                else:
                    service("R")  # A refund. A simple loop needs no step for it.
        if failed:
            raise ValueError

    finish(task, max_attempts=2)
    assert "".join(service.calls) == ("abcab" if first else "aRbcb")


@pytest.mark.parametrize("counts_items", [False, True])
def test_deploy_repeats_nothing_of_a_tolerated_item(counts_items):
    service = Service(a=[OSError()])

    def task(context):
        seen = 0
        for name in context.each("orders", [*"abc"]):
            try:
                context.step(name, service, name)
            except OSError:
                service("R")
            seen += counts_items

    with simulate_shutdown(after="b"):
        finish(task)
    assert "".join(service.calls) == "aRbc"


def test_deploy_repeats_nothing_of_an_item_that_is_counted_for_the_log():
    service = Service(a=[OSError()])

    def task(context):
        refunds = 0
        for name in context.each("orders", [*"abc"]):
            try:
                context.step(name, service, name)
            except OSError:
                service("R")
                refunds += 1
        logging.getLogger(__name__).info("%s refunds in this run", refunds)

    with simulate_shutdown(after="b"):
        finish(task)
    assert "".join(service.calls) == "aRbc"


def test_settled_item_is_counted_beside_the_list():
    service = Service(a=[KeyError()], b=[OSError()])

    def task(context):
        failed, refunds = [], 0
        for name in context.each("orders", [*"abc"]):
            try:
                context.step(name, service, name)
            except KeyError:
                service("R")
                refunds += 1
            except OSError:
                failed.append(name)
        if failed:
            raise ValueError

    finish(task, max_attempts=2)
    assert "".join(service.calls) == "aRbcb"


@both
def test_exception_is_kept_by_the_task_or_by_a_log_handler(first):
    service, log = Service(card=[OSError()]), logging.Logger("buffered")
    log.addHandler(BufferingHandler(10))

    def task(context):
        failed = []
        try:
            context.step("card", service, "card")
        except OSError as error:
            context.step("mail", service, "mail")
            failed.append(error) if first else log.exception("Declined")
        if context.attempt == 1:
            raise ValueError

    finish(task, max_attempts=2)
    assert service.calls.count("card") == (2 if first else 1)


@both
def test_loop_is_cut_short_or_left_by_an_error(first):
    service, mail = Service(), Service(b=[OSError()])

    def takes_two(context):
        for name in islice(context.each("users", [*"abcd"]), 2):
            context.step(name, service, name)
        context.sleep("pause:0", 60)

    def tries_again(context):
        for turn in range(2):
            with suppress(OSError):
                for name in context.each("users", [*"abcd"]):
                    context.step(name, service, name)
                    mail(name)
                return
            context.sleep(f"pause:{turn}", 60)

    finish(takes_two if first else tries_again)
    assert "".join(service.calls) == ("ab" if first else "abcd")


@both
def test_failures_without_steps_are_raised_or_logged(first):
    service = Service(a=[OSError()])

    def raises(context):
        failed = []
        for name in context.each("files", [*"abc"]):
            try:
                service(name)
            except OSError:
                failed.append(name)
        if failed:
            raise ValueError
        context.step("purge", service, "P")

    def logs(context):
        failed = []
        for name in context.each("files", [*"abc"]):
            try:
                service(name)
            except OSError:
                failed.append(name)
        if failed:
            logging.getLogger(__name__).info(failed)
        context.step("purge", service, "P")

    ending = pytest.raises(JobFailed) if first else nullcontext()
    with ending, simulate_shutdown(after="files"):
        finish(raises if first else logs)
    assert "".join(service.calls) == ("abc" if first else "abcP")
