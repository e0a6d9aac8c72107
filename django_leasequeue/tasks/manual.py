"""Start a task by hand. The admin's form and `jobs dispatch` both use ManualTask."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from enum import Enum, Flag
from functools import cached_property, partial
from types import NoneType
from typing import TYPE_CHECKING, Any

from django.db import Error as DatabaseError

from django_leasequeue import db, typed_json
from django_leasequeue.conf import conf
from django_leasequeue.dedup import DispatchOutcome
from django_leasequeue.exceptions import EndRun
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.refusals import ErrorRedactor
from django_leasequeue.tasks.values.annotations import TaskAnnotations
from django_leasequeue.tasks.values.arguments import dump_typed_arguments
from django_leasequeue.tasks.values.choices import Choice, get_namespace
from django_leasequeue.tasks.values.conversion import find_annotated_value
from django_leasequeue.tasks.values.redaction import reject_redacted_placeholder

if TYPE_CHECKING:
    from django_leasequeue.managers import JobQuerySet
    from django_leasequeue.models import Job


class DispatchRefused(Exception):
    """A task was not started. The message is for the user, and has no redacted values."""


@dataclass(frozen=True)
class ManualTask:
    """A task as it appears to a user who starts it by hand."""

    options: TaskOptions

    @property
    def name(self) -> str:
        """The task's registered name."""
        return self.options.name

    @cached_property
    def _function(self) -> Any:
        sender = self.options.sender
        return (sender and sender.function) or self.options.func

    @cached_property
    def signature(self) -> inspect.Signature:
        """The parameters for which the user gives arguments."""
        return self.options.receiving_signature

    @cached_property
    def annotations(self) -> TaskAnnotations:
        """The annotations of the signature."""
        return TaskAnnotations(self._function, self.signature)

    @property
    def summary(self) -> str:
        """The first paragraph of the task's docstring on one line, or ""."""
        function = self._function
        while isinstance(function, partial):
            function = function.func
        # inspect.getdoc() would fall back to the docstring of a base class's method.
        docstring = inspect.cleandoc(function.__doc__ or "")
        return " ".join(docstring.partition("\n\n")[0].split())

    @property
    def known_classes(self) -> tuple[type, ...]:
        """The classes for which the form has a field, and which the command enforces."""
        sender = self.options.sender
        scalars = typed_json.SCALAR_CLASSES if sender is None else sender.scalar_classes
        return str, int, float, list, dict, *scalars

    def get_choices(self, parameter: inspect.Parameter) -> list[Choice]:
        """Return the alternatives of a parameter. *args is a sequence, and **kwargs a mapping."""
        annotation, namespace = parameter.annotation, get_namespace(self._function)
        if parameter.kind is parameter.VAR_POSITIONAL:
            return [Choice(Sequence, (annotation,), namespace)]
        if parameter.kind is parameter.VAR_KEYWORD:
            return [Choice(Mapping, (str, annotation), namespace)]
        return self.annotations.get_parameter_choices(parameter.name)

    def takes_objects(self, name: str) -> bool:
        """Return whether an argument may hold a row, a record, or keys that aren't strings."""
        return self.options.sender is None and (
            self.annotations.allows_row_or_record(name)
            or self.annotations.allows_other_keys(name)
        )

    def to_argument(self, value: Any) -> Any:
        """Return the argument to pass for one of the values of list_values()."""
        # Other frameworks pass only the value of a member.
        return value.value if self.options.sender and isinstance(value, Enum) else value

    def check_values(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        """Raise TypeError or ValueError if a job can't store these values.

        The arguments may be incomplete, so that a form can check each on its own.
        """
        reject_redacted_placeholder(args, kwargs)
        if self.options.framework_adapter and find_annotated_value([args, kwargs]):
            raise TypeError(
                "A task of django.tasks takes only plain JSON, such as a primary key."
            )
        dump_typed_arguments(self.options, args, kwargs, conf.max_argument_bytes)

    def dispatch(
        self,
        jobs: JobQuerySet,
        args: list[Any],
        kwargs: dict[str, Any],
        options: Mapping[str, Any],
    ) -> tuple[Job, DispatchOutcome]:
        """Dispatch the task as the project's code would, and return (job, outcome).

        `options` may have `queue`, `priority`, `delay` and `run_at`. Raise
        DispatchRefused for any error that isn't the database's.
        """
        sender = self.options.sender
        if sender and sender.database:
            jobs = jobs.using(sender.database)
        # Another framework runs the project's code after it has stored the job, such as
        # signal receivers. If that code raises, the job must not stay.
        with db.write_transaction(jobs) if sender else nullcontext():
            try:
                return self._dispatch(jobs, args, kwargs, options)
            except DatabaseError:
                raise
            # The project's code, such as a dedup function, may raise anything.
            except (Exception, EndRun) as error:
                # Eager mode raises the exception of a job that was dispatched and failed.
                if (pk := getattr(error, "leasequeue_job_id", None)) is not None:
                    queue = options.get("queue", self.options.queue)
                    removed = jobs.model(pk=pk, task=self.name, queue=queue)
                    return jobs.filter(pk=pk).first() or removed, DispatchOutcome.ADDED
                message = ErrorRedactor(self.options, args, kwargs).describe(error)
            # Raise outside the except block, since the original error may quote a secret.
            raise DispatchRefused(message)

    def _dispatch(
        self,
        jobs: JobQuerySet,
        args: list[Any],
        kwargs: dict[str, Any],
        options: Mapping[str, Any],
    ) -> tuple[Job, DispatchOutcome]:
        sender = self.options.sender
        if sender is None:
            return jobs.dispatch(self.name, args, kwargs, **options)
        try:
            self.signature.bind(*args, **kwargs)
        except TypeError as error:
            raise self.options.build_arguments_error(self.signature, error) from None
        self.check_values(args, kwargs)
        return sender.send(args, kwargs, {**options}, jobs.db)


def list_values(choice: Choice) -> list[Any]:
    """Return the values of an annotation's alternative, or [] if they can't be listed."""
    if choice.literal:
        return [*choice.literal]
    if choice.cls is NoneType:
        return [None]
    if choice.cls is bool:
        return [True, False]
    # The members of a Flag can be combined.
    if issubclass(choice.cls, Enum) and not issubclass(choice.cls, Flag):
        return [*choice.cls]
    return []


def get_manual_task(name: str) -> ManualTask:
    """Return the task with this name or alias.

    Raise UnknownTask, or DispatchRefused if the task has opted out.
    """
    options = registry.resolve(name)
    if not options.manual:
        raise DispatchRefused(
            f"{options.name} can't be started by hand, because it has manual=False."
        )
    return ManualTask(options)


def get_manual_tasks() -> list[ManualTask]:
    """Return the imported tasks that can be started by hand, sorted by name."""
    return [
        ManualTask(options)
        for options in map(registry.get, registry.get_task_names())
        if options.manual
        and registry.is_discoverable(registry.get_task_module(options))
    ]
