"""Convert a task's arguments and result between their real values and their stored form.

Tasks of django.tasks keep Django's rules, and so take and return only plain JSON.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async

from django_leasequeue.tasks.values import serialization
from django_leasequeue.tasks.values.annotations import TaskAnnotations
from django_leasequeue.tasks.values.conversion import (
    find_annotated_value,
    iter_instances,
    map_items,
)
from django_leasequeue.tasks.values.names import Names, add_names, apply_names
from django_leasequeue.tasks.values.rows import RowReference, fetch_rows

if TYPE_CHECKING:
    from django_leasequeue.tasks.options import TaskOptions
    from django_leasequeue.tasks.recurrence import Recurrence


def dump_typed_arguments(
    task: TaskOptions,
    args: list[Any],
    kwargs: dict[str, Any],
    max_bytes: int,
    annotations: TaskAnnotations | None = None,
) -> tuple[str, str, Names]:
    """Return the texts to store for args and kwargs, and the names to store beside them.

    Raise the errors of serialization.dump().
    """
    names: Names = {}
    if task.framework_adapter is not None:
        return *_dump(task, args, kwargs, max_bytes=max_bytes), names
    # Most arguments are stored as they are, without evaluating an annotation. Those of a
    # task that takes rows are always marked, in order to refuse an id in the place of a row.
    if not task.takes_rows:
        with suppress(TypeError):
            texts = _dump(
                task, args, kwargs, max_bytes=max_bytes, typed=True, frozen=False
            )
            return *texts, names
    annotations = annotations or task.annotations
    args, kwargs = annotations.mark_arguments(args, kwargs, partial(add_names, names))
    texts = _dump(task, args, kwargs, max_bytes=max_bytes, typed=True, members=True)
    return *texts, names


def _dump(
    task: TaskOptions, args: list[Any], kwargs: dict[str, Any], **options: Any
) -> tuple[str, str]:
    names = task.positional_parameter_names
    options["setting"] = "MAX_ARGUMENT_BYTES"
    return (
        serialization.dump(args, label="args", names=names, **options),
        serialization.dump(kwargs, label="kwargs", **options) if kwargs else "{}",
    )


def with_received_arguments(
    task: TaskOptions, recurrence: Recurrence, annotations: TaskAnnotations
) -> Recurrence:
    """Return a copy of a recurrence that has its arguments as the task will receive them.

    Only the task decides whether an enum member is stored as a member or as its value.
    """
    args, kwargs = list(recurrence.args), dict(recurrence.kwargs or {})
    *texts, _ = dump_typed_arguments(task, args, kwargs, sys.maxsize, annotations)
    args, kwargs = annotations.rebuild_arguments(*serialization.load_many(texts))
    return replace(recurrence, args=args, kwargs=kwargs)


def rebuild_arguments(
    task: TaskOptions, args: Any, kwargs: Any, trace_context: Any = None
) -> tuple[Any, Any]:
    """Return stored arguments as the task receives them, but with references to rows.

    Pass the `trace_context` of a stored job, which may be older than the task's code.
    Raise TypeError if the task's annotations no longer name one of the values.
    """
    if find_annotated_value([args, kwargs]) is None:
        return args, kwargs
    args, kwargs = apply_names(task, args, kwargs, trace_context)
    args, kwargs = task.annotations.rebuild_arguments(args, kwargs)
    if unknown := find_annotated_value([args, kwargs]):
        raise TypeError(
            f"An argument of {task.name} is stored as {unknown.type_name}(...), which is not "
            "a value of a class that the parameter's annotation names. Keep the old class "
            "in the annotation, and import it outside of `if TYPE_CHECKING:`."
        )
    return args, kwargs


def bind_task(
    task: TaskOptions,
    context_args: list[Any],
    args: Any,
    kwargs: Any,
    trace_context: Any,
) -> Callable[[], Any]:
    """Return a function that calls the task with a job's stored arguments.

    `context_args` holds the job's context, if the task takes one.

    Rows are fetched and records are built during that call, since their queries and
    validators belong inside the middleware, the time limit and an atomic task's transaction.
    """
    if find_annotated_value([args, kwargs]) is None:
        return partial(task.func, *context_args, *args, **kwargs)
    if not task.annotations.has_row_or_record_parameters:
        args, kwargs = rebuild_arguments(task, args, kwargs, trace_context)
        return partial(task.func, *context_args, *args, **kwargs)

    def bind() -> Callable[[], Any]:
        rebuilt = rebuild_arguments(task, args, kwargs, trace_context)
        real_args, real_kwargs = _with_rows(rebuilt, lock=task.atomic)
        return partial(task.func, *context_args, *real_args, **real_kwargs)

    async def call_async_task() -> Any:
        call = await sync_to_async(bind)()
        return await call()

    return call_async_task if task.is_async else lambda: bind()()


def _with_rows(arguments: Any, lock: bool) -> Any:
    """Return a copy of rebuilt arguments with each RowReference replaced by its row."""
    references = [*iter_instances(arguments, RowReference)]
    rows = dict(zip(map(id, references), fetch_rows(references, lock), strict=True))

    def replace_item(key: Any, item: Any) -> Any:
        return rows[id(item)] if id(item) in rows else map_items(item, replace_item)

    return map_items(arguments, replace_item) if rows else arguments


def may_have_annotated_values(args_text: str, kwargs_text: str) -> bool:
    """Return False if stored arguments certainly don't need rebuild_arguments()."""
    return "(" in args_text or "(" in kwargs_text


def rebuild_result(task: TaskOptions | None, result: Any) -> Any:
    """Return a stored result with the classes and keys of the task's return annotation."""
    if result is None or task is None or task.framework_adapter is not None:
        return result
    return task.annotations.rebuild_result(result)
