"""Factories for jobs in every state and for workers. Timestamps use the database's clock."""

import uuid
from datetime import timedelta

import factory

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Worker
from django_leasequeue.states import Status


class JobFactory(factory.django.DjangoModelFactory):
    """A factory for jobs, which are pending and due unless a trait is given.

    For example: `JobFactory(leased=True, using="other", queue="mail")`.
    """

    class Meta:
        model = "leasequeue.Job"

    task = "tests.tasks.add"
    queue = "default"
    args = [1, 2]
    kwargs = {}
    run_at = DatabaseNow()
    created_at = DatabaseNow()
    # These defaults save time: for each trait that lacks one, factory_boy formats a
    # long error message and then discards it.
    expired = succeeded = failed = cancelled = keyed = scheduled = False

    class Params:
        leased = factory.Trait(
            status=Status.RUNNING,
            worker="another worker",
            claims=1,
            processing_token=factory.LazyFunction(uuid.uuid4),
            processing_until=DatabaseNow(timedelta(minutes=5)),
            started_at=DatabaseNow(-timedelta(seconds=10)),
            last_attempted_at=DatabaseNow(-timedelta(seconds=10)),
        )
        expired = factory.Trait(
            leased=True, processing_until=DatabaseNow(-timedelta(seconds=1))
        )
        finished = factory.Trait(
            attempts=1,
            claims=1,
            started_at=DatabaseNow(-timedelta(seconds=10)),
            last_attempted_at=DatabaseNow(-timedelta(seconds=10)),
            finished_at=DatabaseNow(),
        )
        succeeded = factory.Trait(finished=True, status=Status.SUCCEEDED, result=3)
        failed = factory.Trait(
            finished=True,
            status=Status.FAILED,
            errors=[
                {
                    "exception_class": "builtins.ValueError",
                    "message": "as asked",
                    "traceback": "",
                    "attempt": 1,
                    "at": "2026-01-02T03:04:05+00:00",
                    "worker": "another worker",
                }
            ],
        )
        cancelled = factory.Trait(
            finished=True, status=Status.CANCELLED, cancel_requested_at=DatabaseNow()
        )
        keyed = factory.Trait(dedup_id=factory.Sequence("key-{}".format))
        scheduled = factory.Trait(run_at=DatabaseNow(timedelta(hours=1)))

    @classmethod
    def _create(cls, model_class, *args, using="default", **kwargs):
        jobs = model_class.objects.using(using)
        # Fetch the row again to turn the expressions into datetimes. refresh_from_db()
        # would skip the fields that Django defers on databases without INSERT ... RETURNING.
        return jobs.get(pk=jobs.create(*args, **kwargs).pk)


def make_worker(*, using="default", **values):
    """Create and return a Worker row that was last seen three seconds ago."""
    return Worker.objects.using(using).create(
        **{
            "name": "host:7:abc",
            "host": "host",
            "pid": 7,
            "queues": ["mail", "*"],
            "tasks": ["tests.tasks.add"],
            "versions": {"python": "3.15"},
            "started_at": DatabaseNow(-timedelta(hours=2)),
            "last_seen_at": DatabaseNow(-timedelta(seconds=3)),
            **values,
        }
    )
