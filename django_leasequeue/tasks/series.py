"""Prepare the specs of dispatch_many(), checking options once for each series of like specs."""

from collections.abc import Iterable
from datetime import datetime, timedelta
from operator import attrgetter, is_
from types import NoneType
from typing import NamedTuple

from django_leasequeue.clock import Inherit
from django_leasequeue.conf import conf
from django_leasequeue.dedup import Dedup
from django_leasequeue.origins import current_origin
from django_leasequeue.tasks import registry, serialization
from django_leasequeue.tasks.job_spec import (
    NO_OPTIONS,
    Group,
    JobSpec,
    PreparedJob,
    dump_arguments,
    prepare_job,
)
from django_leasequeue.tasks.options import TaskOptions

# The jobs of a series share values of these types only. Any other type counts as mutable.
_IMMUTABLE_TYPES = (
    NoneType,
    int,
    float,
    str,
    datetime,
    timedelta,
    Inherit,
    Dedup,
    Group,
)
_get_fields = attrgetter(*PreparedJob.__dataclass_fields__)


class Series(NamedTuple):
    """Jobs that follow each other in a batch, and differ only in their arguments."""

    first: PreparedJob
    # The JSON texts of all jobs, beginning with the first.
    args: list[str]
    kwargs: list[str]

    @classmethod
    def from_job(cls, first: PreparedJob) -> "Series":
        """Return a series of one job."""
        return cls(first, [first.texts["args"]], [first.texts["kwargs"]])

    def jobs(self) -> list[PreparedJob]:
        """Return each job as prepare_job() would."""
        return [self.first, *map(self.job_with, self.args[1:], self.kwargs[1:])]

    def job_with(self, args_text: str, kwargs_text: str) -> PreparedJob:
        """Return a job like the first, with other arguments."""
        args, kwargs = serialization.load_each([args_text, kwargs_text])
        job = PreparedJob(*_get_fields(self.first))  # a fifth of the time of replace()
        job.values = job.values | {"args": args, "kwargs": kwargs}
        job.texts = {"args": args_text, "kwargs": kwargs_text}
        job.size = len(args_text) + len(kwargs_text)
        return job


def prepare_batch(specs: Iterable[JobSpec]) -> tuple[list[JobSpec], list[Series]]:
    """Check specs as prepare_job() does; return them as a list, and their jobs in series.

    The options of a series are checked once. Each spec is checked before the next is requested,
    since a generator may change and reuse its lists and dicts.
    """
    listed: list[JobSpec] = []
    batch: list[Series] = []
    max_bytes = conf.max_argument_bytes
    # The task of the last series, or None if no further spec may join that series.
    task: TaskOptions | None = None
    options = NO_OPTIONS
    for spec in specs:
        try:
            if (
                task is not None
                and type(spec) is JobSpec
                and spec.task is listed[-1].task
                # Options are compared by identity: True equals 1, but is not a valid priority.
                # The defaults equal only themselves, and == is faster.
                and (
                    spec[3:] == options
                    if options is NO_OPTIONS
                    else all(map(is_, spec[3:], options))
                )
            ):
                series = batch[-1]
                args, kwargs = dump_arguments(spec, task, max_bytes)
                if (origin := current_origin()) == series.first.dispatched_by:
                    series.args.append(args)
                    series.kwargs.append(kwargs)
                else:
                    batch.append(Series.from_job(series.job_with(args, kwargs)))
                    batch[-1].first.dispatched_by = origin
            else:
                prepared = prepare_job(spec)
                batch.append(Series.from_job(prepared))
                task = registry.resolve(spec.task)
                if not _can_share(spec, task, prepared):
                    task = None
                options = NO_OPTIONS if spec[3:] == NO_OPTIONS else spec[3:]
        except Exception as error:
            error.add_note(
                f"In spec {len(listed)} of dispatch_many; nothing was stored."
            )
            raise
        listed.append(spec)
    return listed, batch


def _can_share(spec: JobSpec, task: TaskOptions, prepared: PreparedJob) -> bool:
    """Return whether specs with the same task and options may reuse this prepared job.

    A mutable option may have changed by the next spec, and a mutable column value must not be
    shared between Job instances.
    """
    if task.has_keys_from_arguments:
        return False
    columns = prepared.values | {"args": None, "kwargs": None}  # Each job has its own.
    values = (*spec[3:], *columns.values())
    return all(isinstance(value, _IMMUTABLE_TYPES) for value in values)
