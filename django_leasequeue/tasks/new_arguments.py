"""Combine new arguments with stored ones, for change() and for a schedule's manual run.

`args` or `kwargs` alone sets the parameters that it fills, and keeps the other arguments.
Together they replace all arguments.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import (
    PreparedJob,
    as_dict,
    as_list,
    hide_renamed_arguments,
)
from django_leasequeue.tasks.manual import ManualTask
from django_leasequeue.tasks.refusals import ErrorRedactor
from django_leasequeue.tasks.values.names import apply_names, check_parameters
from django_leasequeue.tasks.values.redaction import reject_redacted_placeholder
from django_leasequeue.utils.user_code import get_positional_parameter_names


class NewArguments:
    """The `args` and `kwargs` that a caller has given. Each is None if it was omitted."""

    def __init__(
        self, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None
    ) -> None:
        self.args = None if args is None else as_list(args)
        self.kwargs = None if kwargs is None else as_dict("kwargs", kwargs)
        if not all(isinstance(name, str) for name in self.kwargs or ()):
            raise TypeError("The keys of kwargs must be strings.")
        reject_redacted_placeholder(self.args or [], self.kwargs or {})
        if (args is None) != (kwargs is None) and not (args or kwargs):
            raise ValueError(
                "Arguments that you omit are kept. To remove some, pass both args and kwargs."
            )

    @property
    def replace_all(self) -> bool:
        """Whether no stored argument is kept."""
        return self.args is not None and self.kwargs is not None

    def prepare_job(
        self,
        stored: Any,
        names: Any,
        prepare: Callable[[list[Any], dict[str, Any]], PreparedJob],
    ) -> PreparedJob:
        """Call `prepare` with the new arguments, and those that are kept from `stored`.

        `stored` is a job or a schedule, and `names` has the form of a job's trace context.
        """
        task = registry.resolve(stored.task)
        args, kwargs = self.args or [], self.kwargs or {}
        if self.replace_all:
            names = None
        else:
            check_parameters(task, stored.args, names)
            if args or kwargs:
                args, kwargs = self._merge(ManualTask(task), stored, names)
            else:
                args, kwargs = apply_names(task, stored.args, stored.kwargs, names)
        prepared = ErrorRedactor(task, args, kwargs, names).call(prepare, args, kwargs)
        if names and len(self.args or ()) < len(stored.args):
            hide_renamed_arguments(prepared, args[: len(stored.args)], names)
        return prepared

    def _merge(
        self, task: ManualTask, stored: Any, names: Any
    ) -> tuple[list[Any], dict[str, Any]]:
        """Return the stored arguments, with new values for the parameters that were given.

        New positional arguments replace everything that the task collects in `*args`.
        """
        if task.options.has_encoded_arguments(stored.kwargs):
            raise ValueError(
                "The stored arguments are encoded, so none can be kept. Pass both args and kwargs."
            )
        args, kwargs = self.args or [], self.kwargs or {}
        parameters = get_positional_parameter_names(task.signature)
        old_args = stored.args[: len(parameters)] if args else stored.args
        # The key is a position or a keyword. Each argument stays in its place if it can.
        old = dict(enumerate(old_args)) | stored.kwargs
        positions = {name: i for i, name in enumerate(parameters[: len(old_args)])}
        new = dict(enumerate(args)) | {positions.get(k, k): kwargs[k] for k in kwargs}
        for name in parameters[: len(args)]:
            old.pop(name, None)
        # A replaced argument may have an enum member that no longer exists.
        kept = _split_arguments(old | dict.fromkeys(new))
        kept_args, kept_kwargs = apply_names(task.options, *kept, names)
        return _split_arguments(dict(enumerate(kept_args)) | kept_kwargs | new)


def _split_arguments(values: dict[Any, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Return the args and kwargs of a dict whose keys are positions and keywords."""
    args = [value for key, value in values.items() if isinstance(key, int)]
    return args, {key: values[key] for key in values if not isinstance(key, int)}
