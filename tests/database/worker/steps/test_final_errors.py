"""Tests of business cases in which a retry must, or must not, call a failed step again."""

import pytest

from django_leasequeue import Retry, Snooze
from django_leasequeue.testing import moving_clock, run_jobs, simulate_crash
from tests.support.long_work import Service, finish, job_of

pytestmark = [pytest.mark.server, pytest.mark.django_db]


def run_to_end(job):
    run_jobs(through=3600, raises=False)
    job.refresh_from_db()
    return job.status


def test_no_retry_ships_a_refunded_order():
    shop = Service(ship=[OSError()])

    def fulfil(context):
        context.step("charge", shop, "charge")
        try:
            context.step("ship", shop, "ship")
        except OSError:
            context.step("refund", shop, "refund")
            raise

    with job_of(fulfil, max_attempts=3) as job, moving_clock():
        assert (run_to_end(job), job.attempts) == ("failed", 1)
        job.retry()
        assert run_to_end(job) == "failed"
        assert shop.calls == ["charge", "ship", "refund"]
        job.retry(keep_steps=False)
        assert run_to_end(job) == "succeeded"
    assert shop.calls[3:] == ["charge", "ship"]


@pytest.mark.parametrize(
    ("ending", "status"),
    [(RuntimeError, "succeeded"), (Retry, "failed"), (Snooze, "failed")],
)
def test_card_is_not_charged_after_its_invoice(ending, status):
    bank = Service(charge=[KeyError()], ledger=[ending(60)])

    def bill(context):
        try:
            context.step("charge", bank, "charge")
        except KeyError:
            context.step("invoice", bank, "invoice")
            bank("ledger")

    with job_of(bill, max_attempts=3) as job:
        assert run_to_end(job) == status
    assert bank.calls.count("charge") == bank.calls.count("invoice") == 1


def test_fee_that_is_booked_as_unpaid_is_not_charged_with_the_failed_ones():
    bank, books = Service(a=[KeyError()], b=[OSError()]), []

    def bill(context):
        errors = []
        for seller in context.step("sellers", list, "abc"):
            is_paid = True
            try:
                context.step(f"charge:{seller}", bank, seller)
            except KeyError:
                is_paid = False
            except OSError as error:
                errors.append(error)
                continue
            context.step(f"book:{seller}", books.append, (seller, is_paid))
        if errors:
            raise Retry from ExceptionGroup("failed", errors)

    finish(bill, max_attempts=2)
    assert "".join(bank.calls) == "abcb"
    assert books == [("a", False), ("c", True), ("b", True)]


@pytest.mark.parametrize("request_class", [Retry, Snooze])
@pytest.mark.parametrize("names_error", [False, True])
def test_step_is_called_after_its_alert_only_on_request(request_class, names_error):
    service = Service(upload=[OSError()])

    def publish(context):
        try:
            return context.step("upload", service, "upload")
        except OSError as error:
            context.step("alert", service, "alert")
            if names_error:
                raise request_class(60) from error
        raise request_class(60)

    with job_of(publish, max_attempts=5) as job:
        status = run_to_end(job)
    if names_error:
        assert (status, service.calls) == ("succeeded", ["upload", "alert", "upload"])
    else:
        assert (status, job.claims) == ("failed", 1)
        assert "Step 'upload'" in job.errors[-1]["message"]


def test_retry_returns_to_the_first_of_two_failed_providers():
    providers = Service(first=[OSError()], second=[OSError()])

    def send_text(context):
        try:
            context.step("first", providers, "first")
        except OSError:
            context.step("second", providers, "second")

    finish(send_text, max_attempts=2)
    assert providers.calls == ["first", "second", "first"]


def test_plain_loop_keeps_its_total_and_its_break_across_runs():
    shop = Service()

    def give_away(context):
        given = 0
        for customer in context.step("customers", list, "abcde"):
            context.step(customer, shop, customer)
            if (given := given + 1) == 2:
                break
        context.sleep("pause", 60)
        return given

    with simulate_crash(after="a"):
        assert finish(give_away) == 2
    assert shop.calls == ["a", "b"]
