"""self.retry() and autoretry_for."""

import time
from datetime import UTC, datetime, timedelta

import pytest
from celery import chord, signals
from celery.exceptions import MaxRetriesExceededError, Retry
from django.contrib.auth.models import Group
from django.db import IntegrityError, transaction

from django_leasequeue.contrib.celery import registration
from django_leasequeue.contrib.celery.run.runs import get_current_run
from django_leasequeue.models import Job
from tests.celery.helpers import get_delay, get_job, get_statuses, run_all
from tests.celery.shop.tasks import add, echo, retry_until, total

pytestmark = pytest.mark.django_db


def test_retry_is_another_attempt_after_three_minutes():
    result = retry_until.delay(2)

    assert run_all(through=0) == ["to be retried"]
    assert (result.state, get_delay(get_job(result))) == ("RETRY", 3)
    run_all()
    assert (result.get(), get_job(result).attempts) == (2, 3)


@pytest.mark.parametrize("option", ["countdown", "eta"])
def test_delay_of_a_retry(option):
    eta = datetime.now(UTC) + timedelta(minutes=20)
    result = retry_until.delay(1, **{option: 1200 if option == "countdown" else eta})
    run_all(through=0)
    assert get_delay(get_job(result)) == 20


def test_expiry_of_a_retry_is_left_to_celery():
    result = retry_until.apply_async([1], expires=60)
    assert (run_all(through=0), result.state) == (["to be retried"], "RETRY")


def test_default_is_three_retries():
    result = retry_until.delay(4)
    assert run_all() == ["to be retried"] * 3 + ["failed"]
    assert isinstance(result.result, MaxRetriesExceededError)


def test_exception_of_a_retry_is_recorded_and_raised_in_the_end(celery_task):
    @celery_task(bind=True, max_retries=1)
    def connect(self):
        self.retry(exc=OSError("refused"))

    result = connect.delay()
    run_all(through=0)
    assert (result.state, repr(result.info)) == ("RETRY", "OSError('refused')")
    assert "refused" in get_job(result).errors[0]["message"]
    run_all()
    assert (result.state, repr(result.info)) == ("FAILURE", "OSError('refused')")


@pytest.mark.parametrize(("max_retries", "state"), [(1, "FAILURE"), (6, "SUCCESS")])
def test_max_retries_of_the_call_beats_that_of_the_task(max_retries, state):
    result = retry_until.delay(6, max_retries=max_retries)
    assert (len(run_all()), result.state) == (max_retries + 1, state)
    assert get_statuses().count("failed") == (state == "FAILURE")


def test_max_retries_none_retries_beyond_the_attempts_of_a_job(
    celery_task, monkeypatch
):
    monkeypatch.setattr(registration, "_MAX_ATTEMPTS", 3)

    @celery_task(bind=True, max_retries=None)
    def poll(self):
        return self.request.retries == 7 or self.retry()

    result = poll.delay()
    assert (len(run_all()), result.get()) == (8, True)
    assert get_statuses() == ["cancelled", "cancelled", "succeeded"]


@pytest.mark.parametrize(
    ("options", "field", "value"),
    [
        ({"args": [2]}, "args", [2]),
        ({"args": [True]}, "args", [True]),
        ({"kwargs": {"page": 2}}, "kwargs", {"page": 2}),
        ({"queue": "slow"}, "queue", "slow"),
        ({"priority": 5}, "priority", -5),
    ],
)
def test_retry_with_other_options_is_a_new_job(celery_task, options, field, value):
    @celery_task(bind=True)
    def fetch(self, number, page=1):
        return self.request.retries or self.retry(**options)

    result = fetch.delay(1)
    run_all(through=0)
    assert get_statuses() == ["cancelled", "pending"]
    retry = Job.objects.latest("pk")
    assert (repr(getattr(retry, field)), get_delay(retry)) == (repr(value), 3)
    assert result.state == "RETRY"
    run_all()
    assert result.get() == 1


def test_retry_gets_arguments_that_were_changed_in_place(celery_task):
    @celery_task(bind=True)
    def send_all(self, addresses):
        addresses.pop()
        return self.retry() if addresses else self.request.retries

    result = send_all.delay(["ann", "bob", "cy"])
    run_all()
    assert result.get() == 2


@pytest.mark.parametrize("options", [{}, {"args": [2]}], ids=["same", "new"])
def test_retry_survives_the_rollback_that_it_causes(celery_task, options):
    @celery_task(bind=True)
    @transaction.atomic
    def book(self, seat):
        return self.request.retries or self.retry(**options)

    result = book.delay(1)
    run_all()
    assert result.state == "SUCCESS"


@pytest.mark.parametrize(
    "replacement",
    [add.s(1, 2), add.s(1, 1) | add.s(1), chord([add.s(1, 1), echo.s(1)], total.s())],
    ids=["task", "chain", "chord"],
)
def test_replacement_survives_the_rollback_that_it_causes(celery_task, replacement):
    @celery_task(bind=True)
    @transaction.atomic
    def delegate(self):
        return self.replace(replacement.clone())

    result = delegate.delay()
    run_all()
    assert (result.state, result.result) == ("SUCCESS", 3)


@pytest.mark.parametrize("way", ["throw=False", "caught"])
def test_task_that_goes_on_after_its_retry_runs_again(celery_task, way):
    seen = []

    @celery_task(bind=True)
    def check(self):
        if not self.request.retries:
            try:
                self.retry(throw=way == "caught")
            except Retry:
                assert way == "caught"
        seen.append(self.request.retries)

    check.delay()
    run_all()
    assert (seen, get_statuses()) == ([0, 1], ["succeeded", "succeeded"])


def test_raising_retry_without_a_send_ends_the_task(celery_task):
    @celery_task
    def give_up():
        raise Retry

    result = give_up.delay()
    assert (len(run_all()), result.state) == (1, "RETRY")
    assert "another job" not in str(get_job(result).events)


@pytest.mark.parametrize(
    "signature",
    [
        retry_until.s(1).set(expires=10**6, time_limit=900, soft_time_limit=800),
        retry_until.s(1).set(countdown=5, priority=3, queue="mail", shadow="alias"),
        retry_until.s(1).set(headers={"tenant": "acme"}, ignore_result=False),
        retry_until.s(1).set(link=[echo.s()], link_error=[echo.s()]),
        add.s(0, 1) | retry_until.s() | echo.s(),
        chord([retry_until.s(1, countdown=0), add.s(1, 2)], total.s()),
    ],
    ids=["limits", "route", "headers", "links", "chain", "chord"],
)
def test_retry_stays_one_job_and_keeps_its_canvas(signature):
    result = signature.delay()
    run_all()
    assert result.successful()
    assert Job.objects.get(task=retry_until.name).attempts == 2


def test_retry_of_a_job_that_celery_did_not_send_stays_one_job():
    Job.objects.dispatch(retry_until.name, [2])
    run_all()
    assert Job.objects.get().result == 2


def test_header_that_changes_with_each_send_reaches_the_retry(celery_task, receive):
    spans = iter("ab")
    receive(
        signals.before_task_publish,
        lambda headers, **_: headers.update(span=next(spans)),
    )

    @celery_task(bind=True)
    def get_span(self):
        return self.request.span if self.request.retries else self.retry()

    result = get_span.delay()
    run_all()
    assert result.get() == "b"


def test_autoretry_for_with_backoff(celery_task):
    errors = [KeyError(), OSError(), OSError()]

    @celery_task(autoretry_for=[OSError], retry_backoff=120, retry_jitter=False)
    def connect():
        raise errors.pop()

    result = connect.delay()
    for minutes in (2, 4):
        assert run_all(through=0) == ["to be retried"]
        assert get_delay(get_job(result)) == minutes
        Job.objects.all().run_now()
    assert run_all() == ["failed"]
    assert isinstance(result.result, KeyError)


@pytest.mark.parametrize(
    ("options", "runs"), [({}, 4), ({"retry_kwargs": {"max_retries": 5}}, 6)]
)
def test_autoretry_for_gives_up(celery_task, options, runs):
    @celery_task(autoretry_for=[OSError], **options)
    def connect():
        raise OSError

    result = connect.apply_async(link_error=echo.si("errback"))
    assert (len(run_all()), result.state) == (runs + 1, "FAILURE")
    assert Job.objects.filter(task=echo.name).count() == 1


@pytest.mark.parametrize("options", [{}, {"queue": "other"}], ids=["same", "new"])
def test_run_that_loses_its_lease_sends_no_retry(celery_task, options):
    @celery_task(bind=True, acks_late=True)
    def check(self):
        if not self.request.delivery_info["redelivered"]:
            self.retry(throw=False, **options)
            get_current_run().context.lose("as the test asked")

    check.delay()
    run_all()
    assert get_statuses() == ["succeeded"]


@pytest.mark.parametrize("options", [{}, {"queue": "other"}], ids=["same", "new"])
def test_retry_inside_a_transaction_that_a_database_error_has_broken(
    celery_task, options
):
    @celery_task(bind=True)
    @transaction.atomic
    def create_group(self):
        try:
            Group.objects.create(name="staff" if self.request.retries else None)
        except IntegrityError:
            self.retry(**options)

    result = create_group.delay()
    run_all()
    assert (result.state, Group.objects.count()) == ("SUCCESS", 1)


def test_delay_of_a_retry_may_look_like_a_timestamp():
    result = retry_until.delay(1, countdown=time.time())
    run_all(through=0)
    assert get_delay(get_job(result)) > 50 * 365 * 24 * 60
