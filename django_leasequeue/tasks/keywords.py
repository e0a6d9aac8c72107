"""The options of @task and of a dispatch by name and type, for type checkers.

At run time TaskOptions and prepare_job() check them.
"""

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, Literal, TypedDict

from django_leasequeue.clock import Duration, Expires, Timeout
from django_leasequeue.concurrency import Concurrencies, Rates
from django_leasequeue.dedup import Dedup
from django_leasequeue.hooks import Callback
from django_leasequeue.schedules.recurrence import Recurrence
from django_leasequeue.tasks.job_spec import After

Exceptions = type[BaseException] | Sequence[type[BaseException]]


class RunKeywords(TypedDict, total=False):
    """How the jobs of a task are run: options of both decorators."""

    max_attempts: int | None
    max_recoveries: int | None
    backoff: Callable[[int], Any] | None
    timeout: Duration | None
    on_timeout: Literal["retry", "fail"]
    expires: Duration | None
    atomic: bool
    dedup: str | Dedup | Callable[..., str | Dedup | None] | None
    concurrency: Concurrencies | None
    rate: Rates | None
    schedule: Recurrence | Sequence[Recurrence] | None
    retention: Any
    aliases: str | Sequence[str]
    retry_on: Exceptions
    discard_on: Exceptions
    on_success: Callback | None
    on_failure: Callback | None
    on_retry: Callback | None
    redact: str | Sequence[str] | Callable[[str, Any], Any] | None


class TaskKeywords(RunKeywords, total=False):
    """What @task takes beside `takes_context`, which changes the task's own type."""

    name: str | None
    queue: str
    priority: int


class DjangoKeywords(RunKeywords, total=False):
    """What @django.tasks.task takes for a task of the backend, beside `takes_context`."""

    queue_name: str
    priority: int
    backend: str
    group: str | None
    after: After
    even_if_failed: bool | None
    after_group: str | None
    meta: Mapping[str, Any] | None


class DispatchKeywords(TypedDict, total=False):
    """What a dispatch takes beside the task and its arguments."""

    queue: str | None
    priority: int | None
    delay: Duration | None
    run_at: datetime | None
    group: str | None
    max_attempts: int | None
    meta: Mapping[str, Any] | None
    dedup: str | Dedup | None
    after: After
    even_if_failed: bool | None
    after_group: str | None
    concurrency: Concurrencies | None
    timeout: Timeout
    expires: Expires
    rate: Rates | None


class UsingKeywords(DispatchKeywords, total=False):
    """What using() of a task takes."""

    database: str | None
