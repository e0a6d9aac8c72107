"""Tests that the Python examples in docs/reference/scaling.md behave as documented."""

import pytest
from django.contrib.auth.models import User
from django.db import router, transaction
from django.db.transaction import TransactionManagementError

from django_leasequeue.models import Job
from tests import tasks
from tests.manual.shop import append_to_module
from tests.support import documents
from tests.support.processes import ROOT

[ROUTER] = [
    block
    for block in documents.blocks(
        "python", (ROOT / "docs/reference/scaling.md").read_text()
    )
    if "class JobsRouter" in block
]

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture
def jobs_router(settings):
    """Install the documented router, with the alias "other" in place of "jobs"."""
    namespace = {}
    exec(ROUTER.replace('"jobs"', '"other"'), namespace)
    settings.DATABASE_ROUTERS = [namespace["JobsRouter"]()]


def test_router_creates_job_tables_in_one_database(jobs_router):
    assert router.allow_migrate_model("other", Job)
    assert not router.allow_migrate_model("default", Job)
    assert router.allow_migrate_model("default", User)


def test_dispatch_is_not_part_of_other_database_transaction(jobs_router):
    """Rolling back the other database's transaction keeps the job."""
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        User.objects.create_user("ann")
        tasks.add.using(database="other").dispatch(1, 2)
        assert Job.objects.using("other").count() == 1
        raise ZeroDivisionError
    assert not User.objects.exists()
    assert Job.objects.using("other").count() == 1
    assert not Job.objects.using("default").exists()


def test_dispatch_outside_the_transaction_is_refused(jobs_router):
    for dispatch in (
        lambda: tasks.add.dispatch(1, 2),
        lambda: Job.objects.dispatch_many([tasks.add.spec(1, 2)]),
    ):
        with (
            pytest.raises(TransactionManagementError, match="on_commit"),
            transaction.atomic(),
        ):
            dispatch()
    assert not Job.objects.exists()
    with transaction.atomic(using="other"), transaction.atomic():
        assert tasks.add.dispatch(1, 2).added


@pytest.mark.django_db(databases=["default", "other"])
def test_transaction_of_a_test_case_does_not_count(jobs_router):
    assert tasks.add.dispatch(1, 2).added
    with (
        pytest.raises(TransactionManagementError, match="on_commit"),
        transaction.atomic(),
    ):
        tasks.add.dispatch(1, 2)


def test_dispatch_on_commit(jobs_router):
    @transaction.atomic
    def sign_up(name):
        user = User.objects.create_user(name)
        transaction.on_commit(lambda: tasks.record_effect.dispatch(user.pk))

    with pytest.raises(ZeroDivisionError), transaction.atomic():
        sign_up("ann")
        raise ZeroDivisionError
    assert not Job.objects.exists()
    sign_up("ben")
    [job] = Job.objects.all()
    assert job.args == [User.objects.get().pk] and job._state.db == "other"


def test_nested_transaction_stores_order_and_job(manual):
    page = manual("reference/scaling.md")
    append_to_module("tasks", "from tests.tasks import record_effect as send_receipt")
    page.run("Multi-primary mode")
    assert page.shell["Order"].objects.get(pk=42).status == "paid"
    assert Job.objects.get().dedup_id == "receipt:42"
