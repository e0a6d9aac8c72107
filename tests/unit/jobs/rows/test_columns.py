"""The type checker can check the names of columns."""

import re

from django_leasequeue.jobs.rows.columns import JobColumns
from django_leasequeue.models import Job
from tests.support.processes import ROOT


def test_job_columns_are_fields_of_job():
    assert JobColumns.__annotations__.keys() <= {f.name for f in Job._meta.fields}


def test_querysets_name_their_model():
    """With QuerySet[Any], mypy accepts any column. Use Job, Model or a type variable."""
    package = ROOT / "django_leasequeue"
    untyped = [
        str(path.relative_to(package))
        for path in package.rglob("*.py")
        # The admin's base classes serve several models, and can't be generic at run time.
        if not path.is_relative_to(package / "admin")
        and re.search(r"QuerySet\[Any\b", path.read_text())
    ]
    assert untyped == []
