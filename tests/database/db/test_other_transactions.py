"""A dispatch is refused inside a transaction on a database that doesn't hold the jobs."""

from contextlib import suppress
from functools import partial

import pytest
from asgiref.sync import async_to_sync
from django.db import connections, transaction
from django.db.transaction import TransactionManagementError
from django.http import HttpResponse
from django.test import TestCase
from django.urls import path

from django_leasequeue.models import Job, LimitKey
from django_leasequeue.testing import run_jobs
from tests.models import Effect
from tests.support.job_rows import temporary_task
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])
in_test_case = pytest.mark.django_db(databases=["default", "other"])

CALLS = {
    "dispatch": lambda: add.dispatch(1, 2),
    "async": lambda: async_to_sync(add.adispatch)(1, 2),
    "dedup": lambda: add.using(dedup="once").dispatch(1, 2),
    "batch": lambda: Job.objects.dispatch_many([add.spec(1, 2), add.spec(3, 4)]),
    "pause": lambda: LimitKey.objects.pause(add),
}
urlpatterns = []


def refused():
    return pytest.raises(TransactionManagementError, match=r"\(\.\.\., using='other'\)")


@pytest.fixture
def request_view(client, settings, monkeypatch):
    """Return a function that calls another as a view, with ATOMIC_REQUESTS on some aliases."""

    def request_view(function, aliases=("default", "other")):
        def view(request):
            function()
            return HttpResponse()

        for alias in aliases:
            monkeypatch.setitem(connections.settings[alias], "ATOMIC_REQUESTS", True)
        urlpatterns[:] = [path("", view)]
        settings.ROOT_URLCONF = __name__
        client.get("/")

    return request_view


@pytest.mark.parametrize("name", CALLS)
def test_call_in_a_transaction_on_another_database_is_refused(name):
    with transaction.atomic(using="other"), refused():
        CALLS[name]()
    assert not Job.objects.exists() and not LimitKey.objects.exists()


def test_dispatch_may_name_its_database_or_have_a_transaction_there():
    with transaction.atomic(using="other"):
        assert add.using(database="default").dispatch(1, 2).added
        with transaction.atomic():
            assert add.dispatch(1, 2).added
        with refused():
            add.dispatch(1, 2)


def test_callback_that_waits_for_no_commit_is_refused():
    with transaction.atomic(using="other"), refused():
        transaction.on_commit(CALLS["dispatch"])


def test_transaction_inside_a_callback_of_its_database_is_refused():
    with refused(), transaction.atomic(using="other"):
        callback = transaction.atomic(using="other")(CALLS["dispatch"])
        transaction.on_commit(callback, using="other")


def test_request_that_is_atomic_only_on_another_database(request_view):
    with refused():
        request_view(CALLS["dispatch"], ["other"])
    view = partial(transaction.on_commit, CALLS["dispatch"], using="other")
    request_view(view, ["other"])
    assert Job.objects.count() == 1


@pytest.mark.server
@pytest.mark.parametrize("using", ["default", "other"])
def test_callbacks_of_a_request_that_is_atomic_on_both(request_view, using):
    def view():
        add.dispatch(1, 2)
        # Some of these have their own transaction, which must not affect the later ones.
        for call in [*CALLS.values(), CALLS["dispatch"]]:
            transaction.on_commit(call, using=using)

    request_view(view)
    assert Job.objects.count() == 7
    with transaction.atomic(using="other"), refused():
        add.dispatch(1, 2)


def test_immediate_job_of_such_a_request_may_dispatch(request_view, settings):
    settings.LEASEQUEUE = {"IMMEDIATE": True}
    with temporary_task(lambda: add.dispatch(1, 2) and None, name="tests.own") as task:
        request_view(task.dispatch)
    assert [job.status for job in Job.objects.all()] == ["succeeded"] * 2


def test_failed_callback_is_forgotten_with_its_connection():
    with suppress(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: 1 / 0)
    connections["default"].close()
    with transaction.atomic(using="other"), refused():
        add.dispatch(1, 2)


@in_test_case
def test_transactions_of_a_test_case_do_not_count():
    assert add.dispatch(1, 2).added
    with transaction.atomic(using="other"), refused():
        add.dispatch(1, 2)


@in_test_case
@pytest.mark.parametrize("using", ["default", "other"])
def test_captured_callbacks_of_a_request(request_view, using):
    with TestCase.captureOnCommitCallbacks(using=using, execute=True):
        request_view(partial(transaction.on_commit, CALLS["dispatch"], using=using))
    assert Job.objects.count() == 1


@in_test_case
def test_task_is_refused_in_its_own_transaction():
    @transaction.atomic(using="other")
    def pay():
        Effect.objects.using("other").create()
        add.dispatch(1, 2)

    with temporary_task(pay, name="tests.own", max_attempts=1) as task:
        task.dispatch()
        run_jobs(raises=False)
    assert "outside your transaction" in Job.objects.get().errors[-1]["message"]
