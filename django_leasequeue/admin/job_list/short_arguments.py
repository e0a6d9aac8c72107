"""Summarize the arguments of the jobs in a list, such as `order_id=7, note="Urgent…`."""

from collections.abc import Collection, Iterator
from functools import cache
from inspect import Signature

from django.db.models import TextField
from django.db.models.functions import Left

from django_leasequeue import typed_json
from django_leasequeue.fields import decode_json_column
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.values.redaction import REDACTED_PLACEHOLDER, Redaction
from django_leasequeue.utils import user_code

# Maximum characters read from each of the columns `args` and `kwargs`.
MAX_READ_LENGTH = 2_000
# Maximum characters shown of one value, which is enough for a UUID, and of the summary.
MAX_VALUE_LENGTH, MAX_SUMMARY_LENGTH = 44, 200
_COLUMNS = ("args", "kwargs")


def load_short_arguments(ids: Collection[int], using: str) -> dict[int, str]:
    """Return a summary of each job's arguments, by id, with `redact` applied.

    This takes one query, which reads only the start of long arguments.
    """
    prefixes = [
        Left(column, MAX_READ_LENGTH + 1, output_field=TextField())
        for column in _COLUMNS
    ]
    rows = Job._base_manager.using(using).filter(pk__in=ids).order_by()
    # Look each task up once, since a lookup of an unknown task imports the task modules.
    find_task = cache(registry.find)
    summaries = {}
    columns = rows.values_list("pk", "task", "trace_context", *prefixes)
    for pk, name, trace_context, *texts in columns:
        task = find_task(name)
        signature = task.signature if task else None
        args, kwargs = map(decode_json_column, texts)
        redaction = registry.get_redaction(task, args, kwargs, trace_context)
        arguments = [
            argument
            for column, text in zip(_COLUMNS, texts, strict=True)
            for argument in _format_arguments(column, text, signature, redaction)
        ]
        summaries[pk] = _truncate(", ".join(arguments), MAX_SUMMARY_LENGTH)
    return summaries


def _format_arguments(
    column: str, text: str, signature: Signature | None, redaction: Redaction | None
) -> Iterator[str]:
    """Yield each argument in `text`, the start of the column, with its name if known."""
    if len(text) > MAX_READ_LENGTH:
        # Incomplete JSON can't be parsed, so it can't be redacted either.
        # An extension decides by the complete kwargs whether it hides anything.
        may_hide = redaction or (column == "kwargs" and registry.argument_redactors)
        yield "…" if may_hide else _truncate(text[1:], MAX_SUMMARY_LENGTH // 2)
        return
    values = decode_json_column(text)
    if redaction is not None:
        values = redaction.redact_columns({column: values})[column]
    if isinstance(values, dict):
        yield from (f"{name}={_format_value(value)}" for name, value in values.items())
    elif isinstance(values, list):
        names = user_code.get_positional_parameter_names(signature) if signature else []
        for index, value in enumerate(values):
            prefix = f"{names[index]}=" if index < len(names) else ""
            yield prefix + _format_value(value)
    else:
        yield _format_value(values)


def _format_value(value: object) -> str:
    if isinstance(value, str) and value == REDACTED_PLACEHOLDER:
        return value
    return _truncate(typed_json.dumps(value, ensure_ascii=False), MAX_VALUE_LENGTH)


def _truncate(text: str, max_length: int) -> str:
    return text if len(text) <= max_length else f"{text[:max_length]}…"
