"""Read the current errors of jobs, and select jobs by them.

A job's current error is the one that it failed with, or after which it waits for a retry.
Errors of earlier attempts don't count.

Errors are compared in Python. SQL can't find the place in a traceback, and each database
has its own rules for case and wildcards.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cached_property
from typing import TYPE_CHECKING, Any

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.db.expressions import TextAfterLast
from django_leasequeue.fields import decode_json_column
from django_leasequeue.jobs.errors.error_list import get_last_entry
from django_leasequeue.jobs.errors.error_places import (
    GROUP_CLASS_PATHS,
    Place,
    find_chained_class,
    find_first_member,
    find_place,
)
from django_leasequeue.jobs.errors.hidden_values import read_redactions
from django_leasequeue.jobs.rows.batching import split_into_batches
from django_leasequeue.jobs.steps.reports import has_open_steps_expression
from django_leasequeue.jobs.why.causes import get_last_error
from django_leasequeue.limits.shares.due_times import DUE_AT
from django_leasequeue.states import Status
from django_leasequeue.utils.time_formats import parse_aware_datetime

if TYPE_CHECKING:
    from django_leasequeue.models import Job

CAUSE_ID_LENGTH = 10
# The jobs that can have a current error.
MAY_HAVE_ERROR = Q(status=Status.FAILED) | Q(status=Status.PENDING, claims__gt=0)
_RETRY_CLASS_PATH = "django_leasequeue.exceptions.Retry"
# How each entry of the `errors` column begins. Inside a string, the quotes would be escaped.
_ENTRY_START = '{"exception_class":'
_END_OF_ERRORS = TextAfterLast("errors", f",{_ENTRY_START}")


@dataclass(frozen=True)
class StoredError:
    """An error of a task. Missing parts are ""."""

    task: str
    exception_class: str
    message: str
    traceback: str
    at: datetime | None
    # The class of the exception group that the task raised this error in.
    group_class: str = ""

    @classmethod
    def from_entry(cls, task: str, entry: object) -> StoredError:
        """Build the error from an entry of `Job.errors`, which may be malformed."""
        error = get_last_error([entry])
        traceback = entry.get("traceback") if isinstance(entry, dict) else None
        traceback = traceback if isinstance(traceback, str) else ""
        name = error["exception_class"]
        if name == _RETRY_CLASS_PATH:
            # Retry says nothing about the cause. Each retry of a Celery task raises it.
            name = find_chained_class(traceback) or name
        at = parse_aware_datetime(error["at"])
        if name in GROUP_CLASS_PATHS and (member := find_first_member(traceback)):
            return cls(task, *member, traceback, at, group_class=name)
        return cls(task, name, error["message"], traceback, at)

    @cached_property
    def place(self) -> Place | None:
        """Where in the project's code the error occurred, or None if that is unknown."""
        message = "" if self.group_class else self.message
        return find_place(self.task, self.exception_class, message, self.traceback)

    @cached_property
    def cause_id(self) -> str:
        """A short id that errors share if task, class, file and function are the same."""
        # The line is left out, since any change of the file can move it.
        file, function, _line = self.place or ("", "", 0)
        key = json.dumps([self.task, self.exception_class, file, function])
        return hashlib.sha256(key.encode()).hexdigest()[:CAUSE_ID_LENGTH]

    def as_dict(self) -> dict[str, Any]:
        """Return the error without its traceback, for JSON output."""
        return {
            "cause": self.cause_id,
            "exception_class": self.exception_class,
            "message": self.message,
            "place": self.place and self.place._asdict(),
        }


@dataclass(frozen=True, slots=True)
class JobError:
    """The current error of a job.

    `at` is when the job or its attempt failed. The job can't get another error unless
    `status`, `round` or `claims` changes.
    """

    job_id: int
    queue: str
    status: str
    round: int
    claims: int
    at: datetime
    error: StoredError

    @property
    def is_waiting(self) -> bool:
        """Whether the job waits for a retry, rather than having failed for good."""
        return self.status == Status.PENDING


def read_current_errors(
    jobs: QuerySet[Job], ids: Iterable[int], *, redacts: bool = True
) -> Iterator[JobError]:
    """Yield the current errors of the jobs with these ids, in any order.

    A caller that ignores the messages can save a query with `redacts=False`.
    """
    table = jobs.model._base_manager.using(jobs.db).order_by()
    for batch in split_into_batches([*ids]):
        rows: Any = db.force_index(db.filter_by_ids(table, batch)).filter(
            db.prevent_index_use(MAY_HAVE_ERROR, using=jobs.db)
        )
        rows = rows.annotate(has_open_steps=has_open_steps_expression())
        rows = rows.annotate(last_errors=_END_OF_ERRORS, due=DUE_AT).values_list(
            *("pk", "queue", "task", "status", "round", "claims", "attempts"),
            *("recoveries", "finished_at", "due", "last_errors"),
            *("last_attempted_at", "has_open_steps"),
            named=True,
        )
        tasks = {row.pk: row.task for row in rows}
        redactions = read_redactions(jobs, tasks) if redacts else {}
        for row in rows:
            entry = _decode_last_entry(row.last_errors)
            if row.status == Status.FAILED or _awaits_retry(row, entry):
                error = StoredError.from_entry(row.task, entry)
                if redaction := redactions.get(row.pk):
                    error = replace(error, message=redaction.redact_text(error.message))
                at = row.finished_at or error.at or row.due
                yield JobError(
                    row.pk, row.queue, row.status, row.round, row.claims, at, error
                )


def read_last_errors(jobs: QuerySet[Job]) -> dict[int, dict[str, Any]]:
    """Return get_last_error() of each job by id, without fetching its earlier errors."""
    rows = jobs.values_list("pk", "task", _END_OF_ERRORS)
    errors = {pk: get_last_error([_decode_last_entry(text)]) for pk, _, text in rows}
    tasks = {pk: task for pk, task, _ in rows}
    for pk, redaction in read_redactions(jobs, tasks).items():
        errors[pk]["message"] = redaction.redact_text(errors[pk]["message"])
    return errors


def _decode_last_entry(text: str) -> dict[str, Any]:
    """Decode the last entry of the `errors` column, given all of it or only its end."""
    end = text.rpartition(f",{_ENTRY_START}")[2]
    entries = decode_json_column(
        end if end.startswith("[") else f"[{_ENTRY_START}{end}"
    )
    return get_last_entry(entries)


def _awaits_retry(row: Any, entry: dict[str, Any]) -> bool:
    """Return whether a pending job's last error occurred since it was last started over."""
    if row.has_open_steps and row.last_attempted_at:
        at = parse_aware_datetime(get_last_error([entry])["at"])
        if at is not None and at < row.last_attempted_at:
            return False  # The retry has run, and ended in a loop, sleep or wait.
    # Outages, unknown tasks and lost workers use up no attempt.
    return bool(
        row.attempts
        or entry.get("round") == row.round
        or (row.recoveries and "death" in entry)
    )


@dataclass(frozen=True, slots=True)
class ErrorFilter:
    """Conditions on a job's current error. An empty one matches every error.

    - `error`: the id of a cause, or an exception class with or without its module.
    - `message`: a part of the message, in any case.
    - `text`: a part of "module.Class: message", in any case. The message is left out
      unless `searches_messages` is true.
    """

    error: str = ""
    message: str = ""
    text: str = ""
    searches_messages: bool = False

    def __bool__(self) -> bool:
        return bool(self.error or self.message or self.text)

    def matches(self, error: StoredError) -> bool:
        """Return whether the error meets all conditions."""
        summary = error.exception_class
        if self.searches_messages:
            summary += f": {error.message}"
        return (
            self.message.casefold() in error.message.casefold()
            and self.text.casefold() in summary.casefold()
            and (
                not self.error
                or f".{error.exception_class}".endswith(f".{self.error}")
                or f".{error.group_class}".endswith(f".{self.error}")
                or (len(self.error) == CAUSE_ID_LENGTH and self.error == error.cause_id)
            )
        )

    def filter_ids(self, jobs: QuerySet[Job], ids: list[int]) -> list[int]:
        """Return those of the ids whose jobs match, keeping their order."""
        matches = {job.job_id for job in self._iter_matches(jobs, ids)}
        return [pk for pk in ids if pk in matches]

    def filter_batch(self, jobs: QuerySet[Job], ids: list[int]) -> QuerySet[Job]:
        """Filter `jobs` to those of a batch that match, for an action such as retry().

        The queryset also requires each job to be unchanged since its error was read. An
        action checks that under the row's lock, so it never changes a job that has failed
        with another error in the meantime.
        """
        if not self:
            return jobs.filter(pk__in=ids)
        ids_by_version: dict[tuple[str, int, int], list[int]] = {}
        for job in self._iter_matches(jobs, ids):
            version = job.status, job.round, job.claims
            ids_by_version.setdefault(version, []).append(job.job_id)
        unchanged = Q(pk__in=[])
        for (status, round, claims), pks in ids_by_version.items():
            unchanged |= Q(pk__in=pks, status=status, round=round, claims=claims)
        return jobs.filter(unchanged, pk__in=ids)

    def _iter_matches(self, jobs: QuerySet[Job], ids: list[int]) -> Iterator[JobError]:
        return (j for j in read_current_errors(jobs, ids) if self.matches(j.error))
