"""Guess which caught errors have made a task fail, although its exception doesn't name them."""

from __future__ import annotations

import sys
from types import FrameType
from typing import TYPE_CHECKING

from django_leasequeue.steps.legacy import frames
from django_leasequeue.steps.reports import remove_kind_prefix
from django_leasequeue.steps.run.blame import (
    INTERRUPTIONS,
    add_settled_note,
    find_causes,
)
from django_leasequeue.steps.run.frames import get_calling_frame, get_module
from django_leasequeue.steps.run.places import Item, Scope
from django_leasequeue.worker.reporting.log import log_job_message, logger

if TYPE_CHECKING:
    from django_leasequeue.steps.run.errors import CaughtError
    from django_leasequeue.steps.run.runner import StepRunner


class RunGuesses:
    """The guesses about one run."""

    def __init__(self, steps: StepRunner) -> None:
        self._steps = steps
        #: The modules that count as the task's own code.
        self.task_modules = set[str]()
        if (task := steps.context.task) is not None:
            self.task_modules.add(task.func.__module__)
        #: For each loop, the variables in which the task seems to keep totals.
        self.totals: dict[str, set[str]] = {}
        # The errors right after which the task has added to a list or dictionary.
        self._collected: set[CaughtError] = set()
        # The newest error, the frame that got it, and the sizes of that frame's collections.
        self._latest: tuple[CaughtError, FrameType, dict[int, int]] | None = None
        # A step that a guess has decided about, and whether the next run calls that step.
        self._decision: tuple[str, bool] | None = None

    def note_error(self, caught: CaughtError) -> None:
        """Note that a step is raising an error."""
        frame = get_calling_frame()
        self._latest = caught, frame, frames.get_collection_sizes(frame)

    def note_step(self) -> None:
        """Note that the task has reached a step, a loop or a wait for a signal."""
        self.note_collection()
        module = get_module(get_calling_frame())
        # A thread pool or an event loop may call the context directly.
        if module.partition(".")[0] not in sys.stdlib_module_names:
            self.task_modules.add(module)

    def note_collection(self) -> None:
        """Note whether the task has added to a collection since the newest error."""
        latest, self._latest = self._latest, None
        if latest is not None:
            caught, frame, before = latest
            sizes = frames.get_collection_sizes(frame).items()
            if any(size > before.get(key, size) for key, size in sizes):
                self._collected.add(caught)

    def forget_loop(self, name: str) -> None:
        """Forget the totals of a loop inside a finished step or item."""
        self.totals.pop(name, None)

    def warn_of_totals(self) -> None:
        """Log the variables that finished items have changed, and that a later run lacks."""
        text = (
            ": a later run skips the finished items of its loop %r, and so lacks their "
            "changes to these variables: %s. Keep totals in the database."
        )
        for loop, variables in tuple(self.totals.items()):
            args = remove_kind_prefix(loop), ", ".join(sorted(variables))
            log_job_message(logger.warning, self._steps.job, text, *args)

    def warn_of_guess(self) -> None:
        """Log a warning if a guess has decided whether a failed step is called again."""
        if self._decision is not None:
            step, is_retried = self._decision
            text = (
                ": the task has caught an error of its step %r, and the worker guesses that "
                "the next run %s call that step again. To call it again, use `raise ... from "
                "error`. To prevent another call, run a fallback step inside `except`, and "
                "raise only after that block."
            )
            verb = "should" if is_retried else "should not"
            log_job_message(logger.warning, self._steps.job, text, step, verb)

    def handle_failure(
        self, error: BaseException, errors: list[CaughtError], scope: Scope | None
    ) -> set[CaughtError]:
        """Return those of `errors` that seem to have made the task or a step's function raise.

        If that code has raised by itself, also reopen the loops that it left with `break`.
        """
        self.note_collection()
        get_errors = self._steps.errors.get
        blamed = get_errors(find_causes(error))
        has_known_cause = bool(blamed) or isinstance(error, INTERRUPTIONS)
        is_own = not blamed and frames.is_raised_by_task(error, self.task_modules)
        if is_own:
            handling = get_errors(find_causes(error, with_context=True))
            blamed = {caught for caught in handling if not self._is_long_past(caught)}
            is_own = not blamed
        if errors and (is_own or blamed):
            for collected in map(get_errors, frames.find_collections(error)):
                if is_own or collected & blamed:
                    blamed |= collected
        if blamed and frames.was_kept_for_later(error, self.task_modules):
            is_own = True
            self._collected.update(caught for caught in errors if caught.done_items)
        if is_own:
            blamed.update(filter(self._is_unhandled, errors))
            for loop in self._steps.get_loops(scope).values():
                loop.reopen_break_unless_paused()
            if scope is None and (kept := [e for e in errors if e not in blamed]):
                add_settled_note(error, kept[0].step)
        for caught in errors:
            if caught in blamed or not (has_known_cause or caught.has_fallback):
                self._decision = caught.step, caught in blamed
        return blamed.intersection(errors)

    def _is_long_past(self, caught: CaughtError) -> bool:
        """Return whether the task has both run other steps and paused since the error."""
        journal, record = self._steps.journal, caught.record
        # The run may have failed before it got as far as the earlier runs.
        if record and record.pk < min(journal.last_step.pk, journal.last_pause.pk):
            return True
        return caught.is_followed and self._steps.errors.pauses > caught.pauses

    def _is_unhandled(self, caught: CaughtError) -> bool:
        if caught.has_fallback:
            return False
        # Go back to finished items only if the task has listed or counted their errors,
        # and raises after the loop.
        failed = [i for i in caught.done_items if i in i.loop.guesses.failed_items]
        is_listed = caught in self._collected or bool(failed)
        return all(
            (
                item.loop.has_ended
                or (item in failed and item.loop.guesses.variables.may_leave_early)
            )
            and (is_listed or self._may_be_counted(item))
            for item in caught.done_items
        ) and (is_listed or not self._is_long_past(caught))

    def _may_be_counted(self, item: Item) -> bool:
        guesses, totals = item.loop.guesses, self.totals.get(item.name, set())
        # Once the failed items are known, only a total that an `if` tests can hold others.
        if guesses.will_raise():
            return item in guesses.lost_items or bool(totals & guesses.variables.tested)
        return bool(totals)
