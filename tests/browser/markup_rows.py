"""Rows for XSS tests: every string is markup that runs a script unless it is escaped."""

import itertools

from django_leasequeue.models import Job, LimitKey, Queue, Schedule
from tests.admin.pages import create_long_steps, create_step
from tests.support.factories import JobFactory, make_worker
from tests.support.run_counts import report_runs
from tests.support.scheduling import create_schedule

SCRIPT = "<script>window.ran = 1</script>"
HANDLER = '"><img src=x onerror="window.ran = 1">'
MARKUP = SCRIPT + HANDLER
STATES = ("scheduled", "leased", "expired", "succeeded", "failed", "cancelled")


def create_rows(text=MARKUP):
    """Create jobs in every state, workers, queues and schedules, and return the jobs."""
    long_text = text + "wide" * 60
    error = {
        **dict.fromkeys(("exception_class", "message", "worker"), text),
        "traceback": f"Traceback\n  File {text}\n    {long_text}\n",
        "attempt": 1,
        "at": "2026-01-02T03:04:05+00:00",
        "times": 3,
        text: text,
    }
    numbers = itertools.count()
    for state in ("pending", *STATES):
        number = next(numbers)
        job = JobFactory(
            **({} if state == "pending" else {state: True}),
            queue=text,
            task=long_text,
            group=text,
            share=text,
            share_weight=2,
            dedup_id=f"{number} {long_text}",
            released_dedup_id=text,
            worker=text,
            worker_ids=f"{text}\n{text}",
            concurrency_key=text,
            concurrency_limit=2,
            schedule=text,
            args=[long_text],
            kwargs={text: [text]},
            next_args=[text],
            next_kwargs={text: 1},
            result=text,
            progress={"text": text, "done": 1, "total": 3},
            meta={text: text},
            errors=[error, text, {"traceback": text}],
        )
        if state == "scheduled":
            Job.objects.filter(pk=job.pk).update(claims=1)
            create_long_steps(job, text)
        if job.claims:
            create_step(job, name=text, result=text, worker=text)
    make_worker(name=text, host=text, queues=[text], tasks=[text])
    for hours_ago in (0, 30):
        report_runs(long_text, [1 + hours_ago] * 5, hours_ago=hours_ago, queue=text)
    make_worker(name="lost:7:abc")
    for name in (text, "mail"):
        Queue.objects.pause(name, by=text, reason=text)
    Queue.objects.resume("mail", by=text)
    LimitKey.objects.pause(text, by=text, reason=text)
    LimitKey.objects.override(text, 3, per=0, by=text, reason=text)
    broken = create_schedule(name=text)
    Schedule.objects.filter(pk=broken.pk).update(
        problem=text, skipped_why=text, paused_by=text, last_job=job.pk
    )
    create_schedule(name="nightly")
    return Job.objects.order_by("pk")
