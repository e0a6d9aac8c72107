"""Record the errors that a task has caught from its steps, and raise them again in later runs.

An error is stored when the task reaches its next step, loop, sleep or wait. Each failed
call has its own record, so a task can call a step again.

An error becomes final when a later step finishes, since that step may rest on it: an invoice
replaces a charge, or a refund undoes one. A failed attempt or a Snooze reopens the other
errors: their records are deleted, and the next run calls those steps again. A step that
fails reopens the errors inside its function in the same way. A loop counts as a step.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import sys
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from django_leasequeue import clock
from django_leasequeue.exceptions import EndRun
from django_leasequeue.jobs.steps.lookups import MAX_STEP_NAME_LENGTH
from django_leasequeue.jobs.steps.open_steps import replace_errors
from django_leasequeue.jobs.steps.records import Record
from django_leasequeue.outcomes import Snoozed
from django_leasequeue.states import StepKind
from django_leasequeue.worker.steps import blame, objects
from django_leasequeue.worker.steps.classes import find_moved_class
from django_leasequeue.worker.steps.generators import (
    Mutex,
    WaitGenerator,
    is_in_event_loop,
)
from django_leasequeue.worker.steps.places import Item, Scope

if TYPE_CHECKING:
    from django_leasequeue.worker.steps.runner import StepRunner

MAX_ERROR_BYTES = 100_000
# Seconds by which a step's cancellation may come later than it did in the earlier run.
CANCELLATION_MARGIN_SECONDS = 5.0
# Limits the size of one transaction, since many parallel steps can fail together.
_MAX_RECORDS_PER_WRITE = 100
_HOW_TO_REOPEN = (
    "`raise {0}(...) from error`, or for several steps "
    '`raise {0}(...) from ExceptionGroup("failed", errors)`'
)
_NOT_STORED = (
    "the task needs the {} of the error that the step raised in an earlier run, which can't "
    "be rebuilt. Catch the error inside the step's function, and return the values that the "
    "task needs"
)


@dataclass(eq=False)
class CaughtError:
    """An error that a step has raised in this run, and what the task has done since."""

    record_name: str
    step: str
    #: The asyncio task that has called the step, if any, and whether the task's own
    #: thread or coroutine has.
    coroutine: asyncio.Task[Any] | None
    is_in_task: bool
    #: The later step or wait that has made the error final.
    followed_by: str | None = None
    #: Whether a later call of the step has succeeded, or a step that encloses it has ended.
    is_resolved: bool = False
    #: The loop whose function has caught the error and returned.
    left_in_loop: str | None = None
    #: The records of the final errors that the step's function has passed on as this one.
    wraps: Sequence[str] = ()
    #: The record of an error that is replayed.
    record: Record | None = None


class CaughtErrors:
    """The errors of one run's steps."""

    def __init__(self, steps: StepRunner) -> None:
        self._steps = steps
        # The errors that this run has raised or replayed, by the name of their record.
        self._raised: dict[str, CaughtError] = {}
        self._raised_by_step: dict[str, list[CaughtError]] = defaultdict(list)
        # The errors that the next step may make final.
        self._open: dict[str, CaughtError] = {}
        # The columns of the records to write, or None for a record to delete.
        self._unsaved: dict[str, dict[str, Any] | None] = {}
        self._mutex = Mutex()

    # Following the task

    def get_earlier(self) -> list[CaughtError]:
        """Return the errors that become final if the caller's step finishes.

        Two threads or coroutines that the task has started run in parallel, and a pool reuses
        its threads. So a step there follows only its own coroutine's errors, or one it handles.
        """
        if not self._open:
            return []
        coroutine, is_in_task = self._get_caller()
        handled = blame.find_causes(sys.exception(), with_context=True)
        return [
            caught
            for caught in tuple(self._open.values())
            if is_in_task
            or caught.is_in_task
            or caught.record_name in handled
            or (coroutine is not None and coroutine is caught.coroutine)
        ]

    def _get_caller(self) -> tuple[asyncio.Task[Any] | None, bool]:
        if not is_in_event_loop():
            return None, threading.get_ident() == self._steps.job.thread_id
        coroutine = asyncio.current_task()
        return coroutine, coroutine is self._steps.context.main_task

    def make_final(self, errors: list[CaughtError], step: str) -> None:
        """Note that a step or wait rests on these errors."""
        for caught in errors:
            caught.followed_by = caught.followed_by or step
            self._open.pop(caught.record_name, None)

    def note_finished_item(self, item: Item) -> None:
        """Note that a loop's function has returned, so that no run calls its steps again."""
        for caught in item.errors:
            if not caught.is_resolved:
                caught.is_resolved, caught.left_in_loop = True, item.name
                self._open.pop(caught.record_name, None)

    def note_success(
        self, name: str, earlier: list[CaughtError], scope: Scope | None = None
    ) -> None:
        """Note that a step has a result."""
        self.make_final(earlier, name)
        for caught in (
            *self._raised_by_step.get(name, ()),
            *(scope.errors if scope else ()),
        ):
            caught.is_resolved = True
            self._open.pop(caught.record_name, None)

    def note_failure(self, scope: Scope, error: BaseException) -> None:
        """Note that a step's function has raised an exception."""
        if not self._can_record(error):
            return
        final = self._prepare_next_call(error, scope.errors)
        if self._steps.context.step_error is not None:
            return  # A manual retry must not replay a Retry that was refused.
        self._rewind(scope.errors)
        self._steps.journal.skip(scope.name)
        if not isinstance(error, asyncio.CancelledError):
            details: dict[str, Any] = {
                "error": objects.Describer(MAX_ERROR_BYTES).describe(error)
            }
            causes = blame.find_causes(error)
            if raised := [caught for caught in final if caught.record_name in causes]:
                # Another call would only replay these errors, so the new one is final too.
                details["followed_by"] = raised[0].followed_by
                details["wraps"] = [
                    n for e in raised for n in (e.record_name, *e.wraps)
                ]
            self._record(scope.name, error, details)

    @contextlib.contextmanager
    def record_cancellation(self, name: str) -> Iterator[None]:
        """Record it if the task cancels an async step, as with asyncio.timeout()."""
        started_at, earlier = clock.now(), self.count_failed_calls(name)
        try:
            yield
        except asyncio.CancelledError as error:
            if self.count_failed_calls(name) > earlier:
                blame.set_record_name(error, self._raised_by_step[name][-1].record_name)
            elif self._can_record(error):
                self._record(name, error, {"cancelled_after": clock.now() - started_at})
                # A function in a thread can't be cancelled, and may have a result.
                self._steps.release_names([name])
            raise

    def count_failed_calls(self, name: str) -> int:
        """Return how often the step has raised an error in this run."""
        return len(self._raised_by_step.get(name, ()))

    def _add(self, record_name: str, details: dict[str, Any]) -> CaughtError:
        scopes, step = self._steps.scopes, details["step"]
        caught = CaughtError(record_name, step, *self._get_caller())
        caught.wraps = details.get("wraps", ())
        caught.followed_by = self._steps.journal.final_errors.get(
            record_name, details.get("followed_by")
        )
        if caught.followed_by is None:
            self._open[record_name] = caught
        self._raised[record_name] = caught
        self._raised_by_step[step].append(caught)
        for scope in scopes.get():
            scope.errors.append(caught)
        return caught

    # Recording and replaying

    def _can_record(self, error: BaseException) -> bool:
        context = self._steps.context
        return not (
            isinstance(error, blame.INTERRUPTIONS)
            or context.has_ended
            or self._steps.crash is not None
            or context.limit.was_interrupted
            or context.step_error is not None
            or (
                context.suspension is not None
                and not isinstance(error, Exception | EndRun)
            )
        )

    def _record(self, step: str, error: BaseException, details: dict[str, Any]) -> None:
        name = f"{StepKind.ERROR}#{secrets.token_hex(6)}:{step}"[:MAX_STEP_NAME_LENGTH]
        blame.set_record_name(error, name)
        details |= {
            "step": step,
            "format": 2,
            **self._steps.journal.describe_place(),
        }
        self._add(name, details)
        self._unsaved[name] = {"result": type(error).__name__, "details": details}

    def save(self) -> WaitGenerator:
        """Store the new errors, and delete the reopened ones."""
        if self._unsaved:
            yield from self._mutex.run(self._save())

    def _save(self) -> WaitGenerator:
        while changes := dict(list(self._unsaved.items())[:_MAX_RECORDS_PER_WRITE]):
            yield from self._steps.queries.write(replace_errors, changes)
            for name, columns in changes.items():
                if self._unsaved[name] is columns:
                    del self._unsaved[name]

    def replay(self, name: str) -> WaitGenerator:
        """Return the error that this call of the step has raised in an earlier run, if any."""
        journal = self._steps.journal
        for record in journal.errors.get(name, ()):
            if record.name in self._raised or journal.get_other_place(record):
                continue
            journal.skip(name)
            caught = self._add(record.name, record.details)
            caught.record = record
            if (seconds := record.details.get("cancelled_after")) is not None:
                deadline = self._steps.context.deadline
                if deadline is not None and deadline - clock.now() < 3 * seconds:
                    # The run has no time to wait. Raise the error of asyncio.timeout().
                    blame.set_record_name(timeout := TimeoutError(), record.name)
                    return timeout
                # Only the task can cancel the step in a way that the task recognizes.
                yield from self._steps.queries.sleep(
                    seconds + CANCELLATION_MARGIN_SECONDS
                )
                self._raised_by_step[name].remove(caught)
                self._reopen(caught)
                continue
            if path := find_moved_class(record.details["error"]):
                # A substitute would skip the class's `except` clause, or match a broader one.
                self._abandon_replay(
                    record,
                    f"it raised a {path} in an earlier run, and no such class is loaded. If the "
                    "class has moved, import it in its old module, make the task import that "
                    "module, and retry the job",
                )
                self._steps.check_not_suspended()
            yield from journal.note_results_inside(name)
            on_missing = partial(self._report_missing, record)
            error = objects.rebuild(record.details["error"], on_missing)
            if type(error) is objects.Placeholder:
                on_missing("exception")
            blame.set_record_name(error, record.name)
            return error
        return None

    def _rewind(self, errors: Iterable[CaughtError]) -> None:
        """Replay these errors once more, because the task repeats the code that caught them."""
        for caught in errors:
            caught.is_resolved = True
            self._open.pop(caught.record_name, None)
            if self._raised.pop(caught.record_name, None):
                with contextlib.suppress(ValueError):
                    self._raised_by_step[caught.step].remove(caught)

    def _report_missing(self, record: Record, class_name: str) -> NoReturn:
        # A task may request the URL again, so get the full one if the step can be repeated.
        accepts_short_url = class_name == objects.FULL_URL and (
            not self._can_call_again(record)
        )
        if not (self._steps.context.has_ended or accepts_short_url):
            self._abandon_replay(record, _NOT_STORED.format(f"{class_name} object"))
            self._steps.check_not_suspended()
        objects.raise_attribute_error(class_name)

    def _can_call_again(self, record: Record) -> bool:
        """Return whether the error's step has a result, or the error isn't final."""
        step = self._steps.journal.records.get(record.details["step"])
        has_result = step is not None and (step.kind is None or bool(step.ended_at))
        return has_result or self._is_open(record.name)

    def _is_open(self, record_name: str) -> bool:
        if caught := self._raised.get(record_name):
            return not (caught.followed_by or caught.is_resolved)
        return record_name not in self._steps.journal.final_errors

    def _abandon_replay(self, record: Record, why: str) -> None:
        """End the run, because the task needs a part of an error that couldn't be rebuilt.

        The next run calls the step again, unless other steps have followed from its error.
        """
        steps, step = self._steps, record.details["step"]
        if not self._can_call_again(record):
            steps.refuse(step, why)
            return
        # If the task needs two such errors, one run must call both steps. Otherwise each run
        # would call one of them, and end at the record of the other.
        stored = (
            other.name for rows in steps.journal.errors.values() for other in rows
        )
        for name in {*stored, *self._raised}:
            if name == record.name or self._is_open(name):
                self._unsaved[name] = None
        steps.set_suspension(Snoozed(timedelta(0)))

    # Reopening

    def note_task_failure(self, error: BaseException) -> None:
        """Prepare the retry of an attempt whose task has raised an exception."""
        records, causes = self._steps.journal.records, blame.find_causes(error)
        if objects.get_missing_classes(error) and (names := causes & records.keys()):
            self._abandon_replay(records[names.pop()], _NOT_STORED.format("class"))
            return
        final = self._prepare_next_call(error, list(self._raised.values()))
        raised = [caught for caught in final if caught.record_name in causes]
        if raised or (final and not causes):
            caught = (raised or final)[0]
            blame.add_note(
                error,
                f"No retry calls the failed step {caught.step!r} again, since "
                f"{caught.followed_by!r} has followed its error. If one should, use "
                f"{_HOW_TO_REOPEN.format('Retry')}.",
            )
        if raised:  # Every retry would end in the same way.
            self._steps.fail(error, permanently=True)

    def _prepare_next_call(
        self, error: BaseException, errors: list[CaughtError]
    ) -> list[CaughtError]:
        """Reopen errors after the task or a step's function has raised. Return the final ones."""
        requests = blame.find_requests(error)
        named = {name for request in requests for name in blame.find_causes(request)}
        # Inside `except`, `from None` may only be meant to shorten the traceback.
        handled = blame.find_causes(error, with_context=True)
        is_unrelated = bool(requests) and all(r.__suppress_context__ for r in requests)
        self._check_no_item_is_meant(blame.find_causes(error), errors)
        errors = [caught for caught in errors if not caught.is_resolved]
        final = [e for e in errors if e.followed_by and e.record_name not in named]
        for caught in set(errors).difference(final):
            self._reopen(caught)
        is_clear = bool(named) or (
            is_unrelated and not any(e.record_name in handled for e in errors)
        )
        if requests and final and len(final) == len(errors) and not is_clear:
            kind = type(requests[0]).__name__
            self._steps.refuse(
                final[0].step,
                f"{final[0].followed_by!r} has followed its error, and the task has raised "
                f"{kind} without saying whether to call the step again. If it should be, use "
                f"{_HOW_TO_REOPEN.format(kind)}. Otherwise raise it after the `except` "
                "block, `from None`",
            )
        return final

    def _check_no_item_is_meant(
        self, causes: set[str], errors: list[CaughtError]
    ) -> None:
        """Refuse a retry for the error of a finished item. It would succeed without the item."""
        for caught in errors:
            if caught.left_in_loop and caught.record_name in causes:
                self._steps.refuse(
                    caught.step,
                    f"the function of {caught.left_in_loop!r} has caught its error and "
                    "returned, so no retry calls it again. To retry failed items at the end, "
                    "write a plain `for` with a step for each item, and then "
                    '`raise Retry() from ExceptionGroup("failed", errors)`',
                )

    def reopen_all(self) -> None:
        """Let a manual retry call all failed steps again whose errors aren't final."""
        for caught in tuple(self._open.values()):
            self._reopen(caught)

    def _reopen(self, caught: CaughtError) -> None:
        self._unsaved |= dict.fromkeys((caught.record_name, *caught.wraps))
        self._open.pop(caught.record_name, None)
