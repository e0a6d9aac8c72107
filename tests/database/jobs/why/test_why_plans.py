"""why() and the pending states don't read the steps of other jobs or the jobs of other shares."""

import pytest

from django_leasequeue.jobs.why.obstacles import get_filter_for_pending_state
from django_leasequeue.models import Job, Step
from tests.support.databases.scratch_database import scratch_database
from tests.support.factories import JobFactory, make_worker
from tests.support.many_jobs import analyze, insert_copies
from tests.support.query_plans import capture_query_plans

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]


def test_reads_are_bounded():
    with scratch_database("other") as using:
        jobs = Job.objects.using(using)
        make_worker(using=using)
        insert_copies(JobFactory(using=using, share="flood"), 5000, using=using)
        job = JobFactory(using=using, share="new")
        sleeper = JobFactory(using=using, scheduled=True, claims=1)
        values = {"round": 1, "seconds": 0, "attempt": 1, "recorded_at": job.created_at}
        values |= {"kind": "sleep", "name": "sleep:trial", "wake_at": sleeper.run_at}
        Step.objects.using(using).bulk_create(
            Step(job_id=pk, **values) for pk in jobs.values_list("pk", flat=True)
        )
        analyze(using)
        analyze(using, Step)
        with capture_query_plans(using) as statements:
            assert [cause.kind for cause in job.why()] == ["takes_turns", "sleeping"]
            assert jobs.filter(
                get_filter_for_pending_state("sleeping", None), pk=sleeper.pk
            )
    for statement in statements:
        assert statement.rows_read < 200, statement
