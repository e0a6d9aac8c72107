"""Hide sensitive job arguments and results, as configured by the task option `redact`.

The job's row keeps the real values, since the task needs them. They are replaced when
the job is displayed. Error messages may quote an argument, so hidden values are removed
from errors before they are stored, and again when they are displayed.
"""

import html
import inspect
import json
from base64 import b64encode, urlsafe_b64encode
from bisect import bisect
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from datetime import date, time
from enum import Enum
from functools import cache, cached_property
from itertools import takewhile, zip_longest
from operator import eq
from typing import Any
from urllib.parse import quote
from uuid import UUID

from django.utils.functional import Promise
from django.utils.translation import gettext_lazy

from django_leasequeue import typed_json
from django_leasequeue.fields import decode_json_column
from django_leasequeue.tasks.values.annotations import TaskAnnotations
from django_leasequeue.tasks.values.conversion import (
    iter_instances,
    map_items,
    mark_without_annotations,
)
from django_leasequeue.tasks.values.names import NAMES_KEY, PARAMETERS_KEY
from django_leasequeue.tasks.values.records import RESERVED_KEYS, is_record_class
from django_leasequeue.tasks.values.rows import read_row
from django_leasequeue.utils import user_code

# The placeholder that is displayed instead of a hidden value.
REDACTED_PLACEHOLDER = "[hidden]"
# The name to list in the `redact` option to hide the task's result. Since "return" is a
# Python keyword, no parameter can have this name.
REDACT_RESULT_KEY = "return"
# The minimum length of a sensitive value that is removed from error messages. Shorter
# values would match unrelated text.
MIN_SECRET_LENGTH = 4
# The minimum length of a value's beginning that is removed too. Messages often shorten a
# long value, as those of int() and Pydantic do.
MIN_PREFIX_LENGTH = 20
# The minimum length of a sensitive value that a key is refused for. A password such as
# "user" must not make a dispatch fail.
_MIN_LENGTH_IN_KEY = 12
# The characters that libraries leave unencoded in a form value, a path, a query string
# and a whole URL.
_SAFE_URL_CHARACTERS = ("", "/", "/?:@!$'()*,", "/?:@!$'()*,;=&+#%[]")

# The `redact` option: parameter names, or a function that takes a name and a value and
# returns the value to display.
type RedactOption = tuple[str, ...] | Callable[[str, Any], Any]


def normalize_redact_option(
    task: str, value: Any, signature: inspect.Signature
) -> RedactOption | None:
    """Validate and normalize the `redact` option. Return None if nothing is hidden.

    Raises TypeError for a value of the wrong type, and ValueError for a name that isn't
    a parameter.
    """
    if value is None:
        return None
    if callable(value):
        _check_redact_function(task, value)
        function: RedactOption = value
        return function
    names = (value,) if isinstance(value, str) else value
    if not isinstance(names, Iterable) or isinstance(names, Mapping | bytes):
        raise TypeError(_invalid_redact_message(task, value))
    names = tuple(names)
    if not all(isinstance(name, str) for name in names):
        raise TypeError(_invalid_redact_message(task, value))
    valid_names = {*signature.parameters, REDACT_RESULT_KEY}
    kinds = {parameter.kind for parameter in signature.parameters.values()}
    for name in names:
        # Reject comma-separated names such as "a,b". For a task that takes **kwargs,
        # the string would otherwise be accepted as one name and hide nothing.
        if "," in name:
            suggestion = [part.strip() for part in name.split(",")]
            raise ValueError(
                f"redact of {task!r} takes a list for several names: {suggestion}, not {name!r}."
            )
        if name not in valid_names and inspect.Parameter.VAR_KEYWORD not in kinds:
            raise ValueError(
                f"redact of {task!r} names {name!r}, which is not one of its parameters: "
                f"{', '.join(sorted(valid_names))}."
            )
    return names or None


def _check_redact_function(task: str, function: Callable[..., Any]) -> None:
    try:
        user_code.get_signature(function).bind("name", None)
    except ValueError:
        pass  # Some functions implemented in C have no signature.
    except TypeError as error:
        raise TypeError(
            f"redact of {task!r} is called with the name and the value of an argument. "
            f"{function!r} does not accept them: {error}."
        ) from None


def _invalid_redact_message(task: str, value: Any) -> str:
    return (
        f"redact of {task!r} takes names of parameters, such as ['password'], or a function "
        f"of a name and a value, not {value!r}."
    )


class _Repr(str):
    """The repr() of a hidden value. Its beginning may be only the name of its class."""

    __slots__ = ()


class Secrets:
    """The strings to remove from a job's messages. Any thread may use this object."""

    def __init__(self) -> None:
        # A string's encodings take up to fifty times its memory. So the string waits here,
        # with the length of a message that could quote more of it than has been encoded.
        self._unencoded: dict[str, int] = {}
        self._forms: set[str] = set()
        self._lengths_by_prefix: dict[str, set[int]] = {}
        # The forms of which a prefix is removed too, by their shortest such prefix.
        self._long_forms: dict[str, set[str]] = {}

    def __bool__(self) -> bool:
        return bool(self._unencoded or self._forms)

    def add(self, value: Any, shown: Any) -> None:
        """Add the parts of a value that `shown`, its redacted form, leaves out."""
        # Don't compare with !=, which raises for Decimal("sNaN").
        if shown is not value:
            for text in set(_iter_string_forms(value)) - set(_iter_string_forms(shown)):
                self._unencoded.setdefault(text, min(len(text), MIN_PREFIX_LENGTH))

    def remove_from(self, text: str) -> str:
        """Return the text with each secret replaced by the placeholder."""
        for secret, length in self._unencoded.copy().items():
            if length <= len(text):
                # Encode more than this text needs, since the next one may be longer.
                self._encode(secret, 2 * len(text))
        parts, done = [], 0
        found = [*self._find(text), *self._find_prefixes(text)] if self._forms else []
        for start, end in sorted(found):
            # Secrets that overlap share a placeholder.
            if start >= done:
                parts += [text[done:start], REDACTED_PLACEHOLDER]
            done = max(done, end)
        return "".join([*parts, text[done:]])

    def _encode(self, secret: str, length: int) -> None:
        """Add the encodings of a secret's first characters, and let the rest wait."""
        for form in _iter_encodings(secret[:length]):
            self._forms.add(form)
            prefix = form[:MIN_SECRET_LENGTH]
            self._lengths_by_prefix.setdefault(prefix, set()).add(len(form))
            if len(form) > MIN_PREFIX_LENGTH and type(secret) is not _Repr:
                self._long_forms.setdefault(form[:MIN_PREFIX_LENGTH], set()).add(form)
        # This comes last, so that another thread can't miss the secret.
        if len(secret) > length:
            self._unencoded[secret] = length
        else:
            self._unencoded.pop(secret, None)

    def _find_prefixes(self, text: str) -> Iterator[tuple[int, int]]:
        """Yield the start and end of each long prefix of a secret."""

        @cache
        def sort_forms(prefix: str) -> tuple[list[str], int]:
            forms = sorted(self._long_forms[prefix].copy())
            return forms, max(map(len, forms))

        start = 0
        while self._long_forms and start < len(text):
            prefix = text[start : start + MIN_PREFIX_LENGTH]
            if self._long_forms.get(prefix):
                forms, longest = sort_forms(prefix)
                rest = text[start : start + longest]
                # The forms that have the most in common with a text are sorted next to it.
                index = bisect(forms, rest)
                length = max(
                    sum(takewhile(bool, map(eq, form, rest, strict=False)))
                    for form in forms[max(index - 1, 0) : index + 1]
                )
                yield start, start + length
                # A repetitive text would otherwise take quadratic time.
                start += length - MIN_PREFIX_LENGTH
            start += 1

    def _find(self, text: str) -> Iterator[tuple[int, int]]:
        """Yield the start and end of each secret. The text is read once for all of them."""
        for start in range(len(text)):
            prefix = text[start : start + MIN_SECRET_LENGTH]
            if prefix in self._lengths_by_prefix:
                for length in self._lengths_by_prefix[prefix].copy():
                    end = start + length
                    if end <= len(text) and text[start:end] in self._forms:
                        yield start, end


class Redaction:
    """Applies a task's `redact` option to job data.

    If `redact` is None, everything is hidden, and `reason` tells the operator why.
    """

    def __init__(
        self,
        redact: RedactOption | None,
        signature: inspect.Signature | None = None,
        reason: Promise | None = None,
        annotations: TaskAnnotations | None = None,
    ) -> None:
        self._annotations = annotations
        self._redact_option, self._signature, self.reason = redact, signature, reason
        self._arguments: tuple[Any, Any] = [], {}
        parameters = list(signature.parameters.values()) if signature else []
        self._positional_parameter_names = (
            user_code.get_positional_parameter_names(signature) if signature else []
        )
        self._parameter_names_by_kind = {
            parameter.kind: parameter.name for parameter in parameters
        }

    def for_arguments(
        self, args: Any, kwargs: Any, trace_context: Any = None
    ) -> "Redaction":
        """Return the redaction for a job or a schedule with these stored arguments."""
        if self._signature is None:
            return self
        if self._fits(args, kwargs, trace_context):
            redaction = Redaction(
                self._redact_option, self._signature, annotations=self._annotations
            )
        else:
            # A secret may have another name or position than it has in today's code.
            redaction = Redaction(None, reason=_OUTDATED_REASON)
        redaction._arguments = args, kwargs
        return redaction

    def _fits(self, args: Any, kwargs: Any, trace_context: Any) -> bool:
        """Return whether each argument still belongs to the parameter that it was passed for."""
        assert self._signature is not None
        try:
            self._signature.bind(*args, **kwargs)
        except TypeError:
            return False
        return not self.get_moved_arguments(args, trace_context)

    def get_moved_arguments(self, args: Any, trace_context: Any) -> dict[str, Any]:
        """Return the stored `args` that now fill another parameter, by their recorded names."""
        is_dict = isinstance(trace_context, dict)
        recorded = trace_context.get(PARAMETERS_KEY) if is_dict else None
        if not (isinstance(recorded, list) and isinstance(args, list)):
            return {}
        # The arguments that `*args` collects have no name.
        names = zip_longest(recorded, self._positional_parameter_names, fillvalue="")
        return {
            str(old): value
            for value, (old, new) in zip(args, names, strict=False)
            if old != new
        }

    @cached_property
    def _argument_secrets(self) -> Secrets:
        secrets = Secrets()
        self.add_arguments(secrets, *self._arguments)
        return secrets

    def redact_text(self, text: Any) -> Any:
        """Return a stored message without the hidden values given to for_arguments()."""
        is_text = isinstance(text, str)
        return self._argument_secrets.remove_from(text) if is_text else text

    def is_quoted_in(self, key: str, args: Any, kwargs: Any) -> bool:
        """Return whether a key contains a hidden argument that is too long for a coincidence."""
        hidden, shown = [], []
        for name, value in self._get_named_arguments(args, kwargs):
            shown.append(self._redact_value(name, value))
            if shown[-1] is not value:
                # A dict's keys are field names, which a key may well contain too.
                hidden += [str(value), *_iter_string_forms(value, with_keys=False)]
        quoted = [t for t in hidden if len(t) >= _MIN_LENGTH_IN_KEY and t in key]
        return any(
            all(text not in form for form in _iter_string_forms(shown))
            for text in quoted
        )

    def redact_columns(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return a copy of a job's column values with the arguments and result redacted."""
        return {name: self.redact_column(name, value) for name, value in values.items()}

    def hides(self, name: str, value: Any) -> bool:
        """Return whether this value of a parameter is hidden, entirely or in part."""
        shown = self._redact_value(name, value := _unfreeze(value))
        # A function may return a copy of the value.
        return shown is not value and str(shown) != str(value)

    def always_hides(self, name: str) -> bool:
        """Return whether every value of a parameter is hidden."""
        return isinstance(self._redact_option, tuple) and self.may_hide(name)

    def may_hide(self, name: str) -> bool:
        """Return whether some value of a parameter may be hidden."""
        is_list_of_names = isinstance(self._redact_option, tuple)
        return not is_list_of_names or self._is_sensitive_parameter(name)

    def redact_result(self, value: Any) -> Any:
        """Return the redacted result of a job or a step.

        After for_arguments(), a result that quotes a hidden argument is hidden too.
        """
        if value is None:
            return None
        shown = self._redact_value(REDACT_RESULT_KEY, value)
        if self._argument_secrets:
            text = repr(shown)
            if self._argument_secrets.remove_from(text) != text:
                return REDACTED_PLACEHOLDER
        return shown

    def redact_result_json(self, result_json: str, is_complete: bool) -> str:
        """Redact a result that is given as a JSON string, which may have been truncated.

        A truncated result is hidden entirely if a `redact` function needs the complete
        value, or if the text could end in the middle of a hidden argument.
        """
        if self.always_hides(REDACT_RESULT_KEY):
            return REDACTED_PLACEHOLDER
        if not self.may_hide(REDACT_RESULT_KEY) and not self._argument_secrets:
            return result_json
        redacted = (
            self.redact_result(decode_json_column(result_json))
            if is_complete
            else REDACTED_PLACEHOLDER
        )
        return (
            REDACTED_PLACEHOLDER
            if redacted == REDACTED_PLACEHOLDER
            else typed_json.dumps(redacted)
        )

    def add_arguments(
        self,
        secrets: Secrets,
        args: Any,
        kwargs: Any,
        rebuilt: tuple[Any, Any] | None = None,
    ) -> None:
        """Add a job's hidden arguments to `secrets`.

        `rebuilt` is (args, kwargs) as the task receives them. A message may quote an
        enum member by its name, which the stored arguments don't have.
        """
        for (name, value), (_, received) in zip(
            self._get_named_arguments(args, kwargs),
            self._get_named_arguments(*rebuilt or (args, kwargs)),
            strict=True,
        ):
            if (shown := self._redact_value(name, value)) is not value:
                secrets.add([value, received], shown)

    def redact_column(self, column: str, value: Any) -> Any:
        """Return the value to show for a column of a job, or for the reason of an event."""
        if value is None:
            return None
        if column in ("args", "next_args"):
            if not isinstance(value, list):
                return REDACTED_PLACEHOLDER
            return [
                self._redact_value(*item)
                for item in self._iter_named_positional_args(value)
            ]
        if column in ("kwargs", "next_kwargs"):
            if not isinstance(value, dict):
                return REDACTED_PLACEHOLDER
            return {
                name: self._redact_value(name, item) for name, item in value.items()
            }
        if column == "trace_context" and isinstance(value, dict) and NAMES_KEY in value:
            return {**value, NAMES_KEY: REDACTED_PLACEHOLDER}
        if column == "progress" and isinstance(value, dict):
            hide = {"text": self.redact_text, "data": self._redact_progress_data}
            return value | {key: hide[key](value[key]) for key in hide if key in value}
        if column == "reason":
            return self.redact_text(value)
        return self.redact_result(value) if column == "result" else value

    def _redact_progress_data(self, data: Any) -> Any:
        # Nothing is known about the data's structure, and it may quote an argument.
        return REDACTED_PLACEHOLDER

    def _iter_named_positional_args(self, args: Any) -> Iterator[tuple[str, Any]]:
        var_positional_name = self._parameter_names_by_kind.get(
            inspect.Parameter.VAR_POSITIONAL, ""
        )
        for index, value in enumerate(args if isinstance(args, list) else ()):
            has_parameter = index < len(self._positional_parameter_names)
            yield (
                self._positional_parameter_names[index]
                if has_parameter
                else var_positional_name,
                value,
            )

    def _get_named_arguments(self, args: Any, kwargs: Any) -> list[tuple[str, Any]]:
        keyword_items = kwargs.items() if isinstance(kwargs, dict) else ()
        return [*self._iter_named_positional_args(args), *keyword_items]

    def _redact_value(self, name: str, value: Any) -> Any:
        if (
            self._redact_option is None or not name
        ):  # The name is empty if the argument matches no parameter.
            return REDACTED_PLACEHOLDER
        if isinstance(self._redact_option, tuple):
            return REDACTED_PLACEHOLDER if self._is_sensitive_parameter(name) else value
        try:
            redacted = self._call_function(self._redact_option, name, value)
            typed_json.dumps(redacted)
        except Exception:
            return REDACTED_PLACEHOLDER
        return redacted

    def _call_function(
        self, function: Callable[[str, Any], Any], name: str, value: Any
    ) -> Any:
        """Call a `redact` function with real records, since it can't recognize stored ones."""
        if not _has_stored_row_or_record(value):
            return function(name, value)
        annotations, real = self._annotations, _unfreeze(value)
        real = annotations.rebuild_value(name, real) if annotations else real
        # The annotation doesn't name this class, as for a step's result or after a rename,
        # so the function couldn't find a secret in it.
        if _has_stored_row_or_record(real):
            return REDACTED_PLACEHOLDER
        # The function may change the record in place.
        before = mark_without_annotations(real)
        after = mark_without_annotations(function(name, real))
        return value if after == before else after

    def _is_sensitive_parameter(self, name: str) -> bool:
        assert isinstance(self._redact_option, tuple)
        if name in self._redact_option:
            return True
        # If `redact` lists the task's **kwargs parameter, hide every keyword argument
        # that the parameter collects.
        var_keyword_name = self._parameter_names_by_kind.get(
            inspect.Parameter.VAR_KEYWORD
        )
        is_extra_keyword = name not in (
            *self._parameter_names_by_kind.values(),
            *self._positional_parameter_names,
            REDACT_RESULT_KEY,
        )
        return is_extra_keyword and var_keyword_name in self._redact_option


class ExtensionRedaction(Redaction):
    """Applies an extension's `redact` value. Progress data is hidden only if that value says so."""

    def _redact_progress_data(self, data: Any) -> Any:
        return self._redact_value("progress", data)


REDACT_ALL = Redaction(
    None,
    reason=gettext_lazy(
        "Arguments and results are hidden, because this process can't import the task to "
        "see which values it redacts. You can read them in manage.py shell."
    ),
)
_OUTDATED_REASON = gettext_lazy(
    "Arguments and results are hidden, because the task redacts values, and the "
    "arguments no longer fit its parameters. You can read them in manage.py shell."
)


def reject_redacted_placeholder(args: list[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise ValueError if an argument is "[hidden]", as copied from a page or a command."""
    for value in [*args, *kwargs.values()]:
        if isinstance(value, str) and value == REDACTED_PLACEHOLDER:
            raise ValueError(
                f'"{value}" only stands for a value that isn\'t shown. Give the value itself. '
                "To keep a stored value, give only the other arguments, by name."
            )


def hide_defaults(
    signature: inspect.Signature, redaction: Redaction | None
) -> inspect.Signature:
    """Return a copy of the signature for display, with each sensitive default replaced."""
    if redaction is None:
        return signature
    return signature.replace(
        parameters=[
            parameter.replace(default=REDACTED_PLACEHOLDER)
            if parameter.default is not parameter.empty
            and parameter.default is not None
            and redaction.hides(name, parameter.default)
            else parameter
            for name, parameter in signature.parameters.items()
        ]
    )


def get_arguments_by_name(
    signature: inspect.Signature | None, args: Any, kwargs: Any
) -> dict[str, Any] | None:
    """Map the arguments to their parameter names. Return None if they don't match the signature.

    Extra positional arguments are listed under "*args", and extra keyword arguments
    appear under their own names. Default values aren't included.
    """
    if signature is None or not isinstance(args, list) or not isinstance(kwargs, dict):
        return None
    try:
        bound = signature.bind_partial(*args, **kwargs).arguments
    except TypeError:
        return None
    by_name: dict[str, Any] = {}
    for name, value in bound.items():
        kind = signature.parameters[name].kind
        if kind is inspect.Parameter.VAR_POSITIONAL:
            by_name[f"*{name}"] = list(value)
        elif kind is inspect.Parameter.VAR_KEYWORD:
            by_name.update(value)
        else:
            by_name[name] = value
    return by_name


def _has_stored_row_or_record(value: Any) -> bool:
    """Return whether a value holds the stored form of a record, a row or a dict."""
    stored = iter_instances(value, typed_json.AnnotatedValue)
    return any(
        type(each.value) is dict or typed_json.holds_pairs(each) or read_row(each)
        for each in stored
    )


def _unfreeze(value: Any) -> Any:
    """Return a copy with dicts in place of frozendicts, which a `redact` function could miss."""
    if type(value) is frozendict:
        value = dict(value)
    elif type(value) is typed_json.AnnotatedValue and value.type_name == "frozendict":
        pairs = typed_json.AnnotatedValue("dict", value.value)
        value = pairs if typed_json.holds_pairs(value) else value.value
    return map_items(value, lambda _, item: _unfreeze(item))


def _iter_string_forms(value: Any, with_keys: bool = True) -> Iterator[str]:
    """Yield the text of each string, number and typed value that is nested in a secret."""
    if isinstance(value, typed_json.AnnotatedValue):
        inner = value.value
        if type(inner) is dict and value.type_name != "frozendict":
            # The names of a record's fields are no secret.
            inner = [item for key, item in inner.items() if key not in RESERVED_KEYS]
        yield from _iter_string_forms(inner, with_keys)
        return
    if isinstance(value, Enum):
        yield from (_Repr(repr(value)), *_iter_string_forms(value.name))
    elif isinstance(value, typed_json.SCALAR_CLASSES):
        yield _Repr(repr(value))
        if isinstance(value, UUID):
            yield value.hex  # Databases without a UUID type quote this form.
        elif isinstance(value, date | time):
            # Pydantic writes UTC as "Z".
            yield from (value.isoformat(), value.isoformat().replace("+00:00", "Z"))
    elif is_record_class(type(value)) and is_dataclass(value):
        value = [getattr(value, field.name, None) for field in fields(value)]
    if isinstance(value, dict | frozendict):
        # A KeyError's message quotes the key.
        value = [*(value if with_keys else ()), *value.values()]
    if isinstance(value, list | tuple):
        for item in value:
            yield from _iter_string_forms(item, with_keys)
        return
    text = "" if value is None or isinstance(value, bool) else str(value)
    for form in {text, text.strip()}:
        if len(form) >= MIN_SECRET_LENGTH:
            yield form


def _iter_encodings(text: str) -> Iterator[str]:
    """Yield a string as it appears in plain text, Base64, repr(), JSON, HTML and URLs."""
    yield text
    data = text.encode(errors="surrogatepass")
    for encode in (b64encode, urlsafe_b64encode):
        yield encode(data).decode().rstrip("=")
    if data.isalnum():
        return
    # repr() escapes an apostrophe only if the whole message has both kinds of quotes.
    yield from (repr(text)[1:-1], repr(f'"{text}')[2:-1], repr(data)[2:-1])
    yield from (json.dumps(text)[1:-1], json.dumps(text, ensure_ascii=False)[1:-1])
    yield from (html.escape(text), html.escape(text, quote=False))
    for encoded in {quote(data, safe) for safe in _SAFE_URL_CHARACTERS}:
        for form in {encoded, encoded.replace("%20", "+")}:
            # A URL inside another one, as in `?next=`, is encoded twice.
            yield from (form, quote(form, safe=""))
