"""The type checker can check the names of columns."""

from django_leasequeue.jobs.rows.columns import JobColumns
from django_leasequeue.models import Job


def test_job_columns_are_fields_of_job():
    assert JobColumns.__annotations__.keys() <= {f.name for f in Job._meta.fields}
