"""A job's expiry stops its automatic retries, but not an attempt that has begun."""

from contextlib import ExitStack

import pytest

from django_leasequeue import Discard, Retry, Snooze
from django_leasequeue.backoff import Fixed
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Released
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support.job_rows import claim, temporary_task

pytestmark = [pytest.mark.server, pytest.mark.django_db]
EXPIRES, HOUR = 300, 3600


@pytest.fixture
def failures():
    return []


@pytest.fixture
def dispatch(failures):
    """Return a function that dispatches a job whose runs raise the given errors in turn."""

    def dispatch(*errors, is_async=False, **options):
        remaining = list(errors)

        def send_code():
            if remaining:
                raise remaining.pop(0)

        async def asend_code():
            send_code()

        options = {"max_attempts": 5, "backoff": Fixed(60), **options}
        function = asend_code if is_async else send_code
        task = temporary_task(function, on_failure=failures.append, **options)
        return stack.enter_context(task).using(expires=EXPIRES).dispatch().job

    with ExitStack() as stack:
        yield dispatch


def get_state(job):
    job.refresh_from_db()
    return job.status, job.attempts


@pytest.mark.parametrize(
    "error, options",
    [
        (Retry(delay=HOUR), {}),
        (OSError(), {"backoff": Fixed(HOUR)}),
        (OSError(), {"backoff": lambda attempt: HOUR}),
        (OSError(), {"backoff": Fixed(HOUR), "is_async": True}),
        (OSError(), {"backoff": Fixed(HOUR), "atomic": True}),
        (JobTimeout(1), {"backoff": Fixed(HOUR)}),
    ],
)
def test_job_fails_at_once_if_its_retry_would_be_late(
    dispatch, failures, error, options
):
    job = dispatch(error, **options)
    run_jobs(raises=False)
    assert get_state(job) == ("failed", 1)
    [failure] = failures
    assert failure.error["exception_class"].endswith(type(error).__name__)
    assert "would have expired" in failure.error["traceback"]


def test_job_is_retried_until_its_expiry(dispatch):
    job = dispatch(*[OSError()] * 4, backoff=Fixed(120))
    run_jobs(through=HOUR, raises=False)
    assert get_state(job) == ("failed", 3)


def test_retry_that_no_worker_takes_in_time_fails_the_job(dispatch, failures):
    job = dispatch(OSError())
    with moving_clock() as clock:
        run_jobs(raises=False)
        clock.move(HOUR)
        run_jobs(raises=False)
    assert get_state(job) == ("failed", 1)
    [failure] = failures
    assert (
        failure.error["message"] == "The job expired while it was waiting for a retry."
    )
    assert type(failure.exception) is Discard


def test_second_attempt_goes_on_after_a_snooze(dispatch):
    job = dispatch(OSError(), Snooze(HOUR))
    run_jobs(through=2 * HOUR, raises=False)
    assert get_state(job) == ("succeeded", 2)


def test_second_attempt_goes_on_after_a_recovery(dispatch):
    job = dispatch(Retry(delay=60))
    with moving_clock() as clock:
        run_jobs(raises=False)
        clock.move(120)
        Job.objects.settle([(claim()[0], Released(lost=True))])
        clock.move(HOUR)
        run_jobs()
    assert get_state(job) == ("succeeded", 2)


def test_manual_retry_goes_on_with_automatic_retries(dispatch):
    job = dispatch(Retry(delay=HOUR), Retry(delay=HOUR))
    run_jobs(raises=False)
    job.retry()
    run_jobs(through=2 * HOUR, raises=False)
    assert get_state(job) == ("succeeded", 2)


def test_change_refuses_to_postpone_a_retry_beyond_the_expiry(dispatch):
    job = dispatch(OSError())
    run_jobs(raises=False)
    with pytest.raises(ValueError, match="could never start"):
        Job.objects.all().change(delay=HOUR)
    assert Job.objects.all().change(delay=EXPIRES / 2).changed == {job.pk}
    assert Job.objects.all().change(delay=HOUR, let_expire=True).changed == {job.pk}


def test_change_postpones_a_snoozed_retry_beyond_the_expiry(dispatch):
    job = dispatch(OSError(), Snooze(100))
    run_jobs(raises=False, through=70)
    assert Job.objects.all().change(delay=HOUR).changed == {job.pk}
    run_jobs(through=2 * HOUR)
    assert get_state(job)[0] == "succeeded"


def test_why_names_the_expiry_of_a_retry(dispatch):
    with moving_clock() as clock:
        job = dispatch(OSError())
        run_jobs(raises=False)
        assert job.why()[-1].kind == "expires"
        clock.move(HOUR)
        assert [cause.kind for cause in job.why()] == ["expired"]
