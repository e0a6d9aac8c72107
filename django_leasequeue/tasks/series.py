"""Prepare the specs of dispatch_many(), validating options once for consecutive similar specs."""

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
    DEFAULT_OPTION_VALUES,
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
    """Consecutive jobs in a batch that differ only in their arguments."""

    first: PreparedJob
    # The serialized arguments of every job in the series, including the first.
    args: list[str]
    kwargs: list[str]

    @classmethod
    def from_job(cls, first: PreparedJob) -> "Series":
        """Return a series of one job."""
        return cls(
            first, [first.arguments_json["args"]], [first.arguments_json["kwargs"]]
        )

    def jobs(self) -> list[PreparedJob]:
        """Return a PreparedJob for every job in the series."""
        return [self.first, *map(self.job_with, self.args[1:], self.kwargs[1:])]

    def job_with(self, args_text: str, kwargs_text: str) -> PreparedJob:
        """Return a copy of the first job with different arguments."""
        args, kwargs = serialization.load_each([args_text, kwargs_text])
        job = PreparedJob(*_get_fields(self.first))  # 5x faster than replace().
        job.values = job.values | {"args": args, "kwargs": kwargs}
        job.arguments_json = {"args": args_text, "kwargs": kwargs_text}
        job.size = len(args_text) + len(kwargs_text)
        return job


def prepare_batch(specs: Iterable[JobSpec]) -> tuple[list[JobSpec], list[Series]]:
    """Validate specs as prepare_job() does. Return the specs as a list, and their jobs as Series.

    The options are validated once per series. Each spec is validated before the next is
    requested, since a generator may modify and reuse its lists and dicts.
    """
    spec_list: list[JobSpec] = []
    batch: list[Series] = []
    max_bytes = conf.max_argument_bytes
    # The task of the last series, or None if no further spec may join that series.
    task: TaskOptions | None = None
    options = DEFAULT_OPTION_VALUES
    for spec in specs:
        try:
            if (
                task is not None
                and type(spec) is JobSpec
                and spec.task is spec_list[-1].task
                # Options are compared by identity: True equals 1, but is not a valid priority.
                # The defaults equal only themselves, and == is faster.
                and (
                    spec[3:] == options
                    if options is DEFAULT_OPTION_VALUES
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
                options = (
                    DEFAULT_OPTION_VALUES
                    if spec[3:] == DEFAULT_OPTION_VALUES
                    else spec[3:]
                )
        except Exception as error:
            error.add_note(
                f"In spec {len(spec_list)} of dispatch_many; nothing was stored."
            )
            raise
        spec_list.append(spec)
    return spec_list, batch


def _can_share(spec: JobSpec, task: TaskOptions, prepared: PreparedJob) -> bool:
    """Return whether specs with the same task and options may reuse this prepared job.

    A mutable option may have changed by the next spec, and a mutable column value must not be
    shared between Job instances.
    """
    if task.has_keys_from_arguments:
        return False
    columns = prepared.values | {"args": None, "kwargs": None}  # These aren't shared.
    values = (*spec[3:], *columns.values())
    return all(isinstance(value, _IMMUTABLE_TYPES) for value in values)
