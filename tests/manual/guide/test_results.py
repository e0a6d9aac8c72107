"""Run the examples in docs/guide/results.md."""

from django_leasequeue.models import Job


def test_one_job_succeeds_and_one_is_cancelled(manual):
    manual("guide/results.md").run()
    ended = [(job.status, job.result) for job in Job.objects.order_by("pk")]
    assert ended == [("succeeded", 9), ("cancelled", None)]
