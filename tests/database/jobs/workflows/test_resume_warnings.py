"""Tests for the warnings that other apps add to a resume."""

from django_leasequeue import extensions
from django_leasequeue.jobs.rows import batching
from django_leasequeue.jobs.workflows import resume_warnings
from django_leasequeue.models import Job
from tests.support.workflows import dispatch, pks, spec


def test_warning_lists_only_affected_jobs_among_those_given(db, monkeypatch):
    def select_group(label):
        return lambda jobs: jobs.filter(group=label).values_list("pk", flat=True)

    monkeypatch.setattr(resume_warnings, "selectors_by_message", {})
    monkeypatch.setattr(batching, "BATCH_SIZE", 1)
    extensions.add_resume_warning("In a:", select_group("a"))
    extensions.add_resume_warning("In b:", select_group("b"))
    *jobs, _ = dispatch(spec(group="a"), spec(group="a"), spec(), spec(group="b"))
    warnings = resume_warnings.get_resume_warnings(Job.objects.all(), pks(*jobs))
    assert warnings == {"In a:": [jobs[0].pk, jobs[1].pk]}
