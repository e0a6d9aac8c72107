"""Old code running against a newer schema leaves jobs with unknown statuses alone."""

import uuid

import pytest
from django.db import connection

from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Status
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, ids, row

pytestmark = pytest.mark.django_db(transaction=True)

# A status that a future version might add.
FUTURE_STATUS = "archived"


@pytest.fixture
def later_schema():
    """Disable the status constraints, to simulate a newer schema with an extra status."""
    status_constraints = [
        constraint
        for constraint in Job._meta.constraints
        if constraint.name
        in ("leasequeue_running_has_lease", "leasequeue_final_has_end")
    ]
    assert len(status_constraints) == 2
    if connection.vendor == "sqlite":
        # SQLite rebuilds the table from the model to remove a constraint, which would
        # restore the other one.
        with connection.cursor() as cursor:
            cursor.execute("PRAGMA ignore_check_constraints = ON")
            yield
            Job.objects.all().delete()
            cursor.execute("PRAGMA ignore_check_constraints = OFF")
        return
    with connection.schema_editor() as editor:
        for constraint in status_constraints:
            editor.remove_constraint(Job, constraint)
    yield
    Job.objects.all().delete()
    with connection.schema_editor() as editor:
        for constraint in status_constraints:
            editor.add_constraint(Job, constraint)


def test_job_with_unknown_status_is_left_unchanged(later_schema):
    """The worker runs the other jobs, and no operation changes the unknown one."""
    unknown_job = JobFactory(status=FUTURE_STATUS, queue="mail", dedup_id="k")
    before = row(unknown_job)
    plain = JobFactory(queue="mail")
    [held] = claim()
    assert ids([held]) == [plain.pk]
    Job.objects.settle([(held, Succeeded("1"))])
    assert row(plain)["status"] == Status.SUCCEEDED
    assert Job.objects.filter(pk=unknown_job.pk).cancel().unchanged == {unknown_job.pk}
    assert Job.objects.release(uuid.uuid4()) == set()
    assert row(unknown_job) == before


def test_admin_shows_job_with_unknown_status(later_schema, admin_client):
    unknown_job = JobFactory(status=FUTURE_STATUS)
    for path in ("", f"{unknown_job.pk}/change/"):
        response = admin_client.get(f"/admin/leasequeue/job/{path}")
        assert response.status_code == 200
        assert FUTURE_STATUS in response.content.decode()
