"""Validate the jobs passed to dispatch_many() and prepare them for insertion.

A large batch usually repeats one task with different arguments. For speed, consecutive
jobs with the same task and options are grouped into a JobSeries, whose options are
validated only once.
"""

from collections.abc import Iterable
from copy import deepcopy
from datetime import datetime, timedelta
from operator import attrgetter, is_
from types import NoneType
from typing import NamedTuple

from django_leasequeue.clock import Inherit
from django_leasequeue.conf import conf
from django_leasequeue.conf.dedup import Dedup
from django_leasequeue.conf.share import Share
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import (
    DEFAULT_OPTION_VALUES,
    Group,
    JobSpec,
    PreparedJob,
    dump_arguments,
    prepare_job,
)
from django_leasequeue.tasks.limit_origins import copy_origin
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.origins import get_dispatch_origin
from django_leasequeue.tasks.values import serialization
from django_leasequeue.tasks.values.names import record_names

# The jobs of a batch may refer to the same Python object for an option or column only if
# it has one of these types. Any other type is assumed to be mutable.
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
    Share,
)
_get_prepared_job_fields = attrgetter(*PreparedJob.__dataclass_fields__)


class JobSeries(NamedTuple):
    """Consecutive jobs in a batch that differ only in their arguments."""

    first: PreparedJob
    # The serialized arguments of every job in the series, including the first.
    args: list[str]
    kwargs: list[str]

    @classmethod
    def from_job(cls, first: PreparedJob) -> "JobSeries":
        """Return a series of one job."""
        return cls(
            first, [first.arguments_json["args"]], [first.arguments_json["kwargs"]]
        )

    def jobs(self) -> list[PreparedJob]:
        """Return a PreparedJob for every job in the series."""
        return [
            self.first,
            *map(self.copy_job_with_arguments, self.args[1:], self.kwargs[1:]),
        ]

    def copy_job_with_arguments(self, args_text: str, kwargs_text: str) -> PreparedJob:
        """Return a copy of the first job with different arguments."""
        args, kwargs = serialization.load_many([args_text, kwargs_text])
        job = PreparedJob(
            *_get_prepared_job_fields(self.first)
        )  # Faster than replace().
        job.values = job.values | {"args": args, "kwargs": kwargs}
        job.arguments_json = {"args": args_text, "kwargs": kwargs_text}
        job.trace_context = job.trace_context and deepcopy(job.trace_context)
        job.json_length = len(args_text) + len(kwargs_text)
        return job


def prepare_batch(specs: Iterable[JobSpec]) -> tuple[list[JobSpec], list[JobSeries]]:
    """Validate the specs passed to dispatch_many(), and prepare their jobs.

    Returns the specs as a list, and the prepared jobs. Consecutive jobs that differ
    only in their arguments are grouped into a JobSeries, so that their options are
    validated only once.
    """
    spec_list: list[JobSpec] = []
    batch: list[JobSeries] = []
    max_bytes = conf.max_argument_bytes
    # The task of the previous spec. If the next spec has the same task and options,
    # only its arguments need validating. None turns this shortcut off.
    task: TaskOptions | None = None
    options = DEFAULT_OPTION_VALUES
    # Whether the task takes numbered enums or named tuples, whose names each job stores.
    is_numbered = False
    max_jobs, max_total_bytes = conf.max_dispatch_jobs, conf.max_dispatch_bytes
    total_bytes = link_count = 0
    for spec in specs:
        try:
            if (
                task is not None
                and type(spec) is JobSpec
                and spec.task is spec_list[-1].task
                # Compare options by identity, because equal values aren't always
                # equally valid: True == 1, but True is no valid priority. If all
                # options have their defaults, == is safe and faster.
                and (
                    spec[3:] == options
                    if options is DEFAULT_OPTION_VALUES
                    else all(map(is_, spec[3:], options))
                )
            ):
                series = batch[-1]
                args, kwargs = dump_arguments(spec, task, max_bytes)
                total_bytes += len(args) + len(kwargs)
                origin, context = get_dispatch_origin(), series.first.trace_context
                if is_numbered:
                    context = record_names(
                        task, *serialization.load_many([args, kwargs])
                    )
                    if task.redaction is not None:
                        context = task.redaction.record_parameters(context)
                    context = copy_origin(series.first.trace_context, context)
                if (
                    origin == series.first.dispatched_by
                    and context == series.first.trace_context
                ):
                    series.args.append(args)
                    series.kwargs.append(kwargs)
                else:
                    batch.append(
                        JobSeries.from_job(series.copy_job_with_arguments(args, kwargs))
                    )
                    batch[-1].first.dispatched_by = origin
                    batch[-1].first.trace_context = context
            else:
                prepared = prepare_job(spec)
                total_bytes += prepared.json_length
                if type(spec.after) is tuple or isinstance(spec.after, list):
                    # Each spec has its own copy of the list.
                    link_count += len(spec.after)
                    check_link_count(link_count)
                batch.append(JobSeries.from_job(prepared))
                task = registry.resolve(spec.task)
                is_numbered = (
                    task.framework_adapter is None
                    and task.annotations.has_numbered_parameters
                )
                if not _can_reuse_prepared_job(spec, task, prepared):
                    task = None
                options = (
                    DEFAULT_OPTION_VALUES
                    if spec[3:] == DEFAULT_OPTION_VALUES
                    else spec[3:]
                )
            if len(spec_list) >= max_jobs:
                raise _too_large_error(f"{max_jobs:,} jobs", "MAX_DISPATCH_JOBS")
            if total_bytes > max_total_bytes:
                raise _too_large_error(
                    f"{max_total_bytes:,} bytes of JSON", "MAX_DISPATCH_BYTES"
                )
        except Exception as error:
            error.add_note(
                f"In spec {len(spec_list)} of dispatch_many; nothing was stored."
            )
            raise
        spec_list.append(spec)
    return spec_list, batch


def _too_large_error(limit: str, setting: str) -> ValueError:
    return ValueError(
        f"dispatch_many() got more than the {limit} that LEASEQUEUE[{setting!r}] allows. "
        "Split the specs among several calls, inside transaction.atomic() if you need all "
        "jobs or none."
    )


def check_link_count(count: int) -> None:
    """Raise ValueError if a dispatch has too many links from followers to predecessors."""
    if count > conf.max_dispatch_links:
        raise ValueError(
            f"These jobs need more than the {conf.max_dispatch_links:,} links to their "
            "predecessors that LEASEQUEUE['MAX_DISPATCH_LINKS'] allows. Give the "
            "predecessors a group, and pass after=Group(label), which takes one link for "
            "each follower."
        )


def _can_reuse_prepared_job(
    spec: JobSpec, task: TaskOptions, prepared: PreparedJob
) -> bool:
    """Return whether a prepared job can be copied for later specs with other arguments.

    Copying saves validating the same task and options again. It is unsafe if:

    - the task derives options, such as a dedup id, from the arguments;
    - a key or group label might contain a later job's hidden argument;
    - an option is mutable, since it may have changed by the next spec;
    - a column value is mutable, since Job instances would then share it.
    """
    if task.has_argument_dependent_options or (task.redaction and prepared.labels):
        return False
    # Leave the arguments out of the check, since each job gets its own.
    columns = prepared.values | {"args": None, "kwargs": None}
    values = (*spec[3:], *columns.values())
    return all(isinstance(value, _IMMUTABLE_TYPES) for value in values)
