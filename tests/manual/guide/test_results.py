"""Run the examples in docs/guide/results.md."""

from django_leasequeue.models import Job


def test_job_succeeds(manual):
    manual("guide/results.md").run()
    ended = [(job.status, job.result) for job in Job.objects.order_by("pk")]
    assert ended == [("succeeded", 9)]
