"""Store objects that JSON can't hold, such as exceptions, and rebuild them in a later run.

A description is a list that starts with a tag. Nothing is pickled or imported: classes
are looked up among those that the process has loaded, and `__init__()` isn't called. A
part that can't be stored is rebuilt as a Placeholder, which reports any use of it.
"""

import contextlib
import inspect
import json
import re
from collections.abc import Callable
from enum import Enum
from types import MemberDescriptorType
from typing import Any, NoReturn

from django.apps import apps
from django.utils.datastructures import CaseInsensitiveMapping
from django.utils.functional import Promise

from django_leasequeue.conf import conf
from django_leasequeue.dedup import DispatchOutcome
from django_leasequeue.managers import Dispatch
from django_leasequeue.tasks.tracebacks import get_class_path, safe_str
from django_leasequeue.tasks.values import serialization
from django_leasequeue.worker.steps import library_errors
from django_leasequeue.worker.steps.classes import (
    SUBSTITUTE,
    get_exception_class,
    get_loaded_classes,
)

type Description = list[Any]
#: Called with the name of a class, when the task needs an instance that wasn't stored.
type OnMissing = Callable[[str], NoReturn]
#: The name for a URL that was shortened. If OnMissing raises AttributeError, the task gets
#: the short URL.
FULL_URL = "full URL"

MAX_DEPTH, MAX_MESSAGE_LENGTH = 8, 10_000
_COLLECTIONS = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
# The attributes that are kept of an object that can't be stored, such as an HTTP response.
# Others could hold credentials.
_KEPT_ATTRIBUTES = ("id", "code", "reason", "status", "status_code")
# The columns that are kept of a dispatched job. The others are loaded on first use.
_JOB_COLUMNS = ("id", "nonce", "queue", "task", "status")
# What enqueue() of django.tasks and delay() of Celery return. Neither may be installed.
_TASK_RESULT_CLASSES = {"TaskResult", "AsyncResult", "GroupResult"}
# The classes of HTTP headers in requests, httpx, urllib, urllib3 and aiohttp.
_HEADER_CLASSES = {
    "CaseInsensitiveDict",
    "Headers",
    "HTTPMessage",
    "HTTPHeaderDict",
    "CIMultiDictProxy",
}
_SECRET_HEADER_RE = re.compile("auth|cookie|key|secret|token", re.IGNORECASE)
# Matches a URL's user and password, with its scheme as group 1, or its query and fragment.
_SECRET_URL_PARTS_RE = re.compile(r"^([^/?#]*//)?[^/?#]*@|[?#].*", re.DOTALL)


class Describer:
    """Describes one value, in about `max_bytes`. `is_complete` is False if parts were left out.

    With `needs_all`, the first part that is left out ends the work.
    """

    def __init__(self, max_bytes: float, *, needs_all: bool = False) -> None:
        self.is_complete = True
        self._needs_all = needs_all
        self._remaining_bytes = max_bytes

    def describe(self, value: Any, parents: tuple[Any, ...] = ()) -> Description:
        """Return a description of the value that can be stored as typed JSON."""
        kind = type(value)
        self._remaining_bytes -= len(kind.__name__)
        if kind is Placeholder:
            self.is_complete = False
            return value._description
        is_useful = self.is_complete or not self._needs_all
        if is_useful and len(parents) < MAX_DEPTH and self._remaining_bytes > 0:
            # Whatever a foreign object raises, the rest of the value is still worth storing.
            with contextlib.suppress(Exception):
                return self._describe_by_type(value, parents)
        self.is_complete = False
        return ["missing", kind.__name__, {}]

    def _describe_by_type(self, value: Any, parents: tuple[Any, ...]) -> Description:
        def describe(part: Any) -> Description:
            return self.describe(part, (*parents, value))

        # Avoid isinstance(), which evaluates lazy objects.
        kind = type(value)
        if issubclass(kind, BaseException):
            # A ValidationError contains itself.
            errors = [
                id(parent) for parent in parents if isinstance(parent, BaseException)
            ]
            if id(value) in errors:
                return ["parent", errors.index(id(value))]
            classes = [get_class_path(base) for base in kind.__mro__]
            state = {name: describe(part) for name, part in _get_state(value).items()}
            message = safe_str(value)[:MAX_MESSAGE_LENGTH]
            general = ["exception", classes, message, state]
            if classes[0] == library_errors.PYDANTIC_ERROR:
                return ["pydantic", value.title, self.describe(value.errors()), general]
            return general
        if kind is Dispatch:
            columns = {name: getattr(value.job, name) for name in _JOB_COLUMNS}
            columns["status"] = str(columns["status"])
            return ["dispatch", value.job._state.db, columns, value.outcome.value]
        with contextlib.suppress(TypeError, ValueError):
            return self._describe_as_json(
                str(value) if issubclass(kind, Promise) else value
            )
        if kind.__name__ in _HEADER_CLASSES:
            self.is_complete = False
            return [
                "headers",
                describe(
                    {
                        str(k): v
                        for k, v in value.items()
                        if not _SECRET_HEADER_RE.search(k)
                    }
                ),
            ]
        is_sized = kind in (dict, frozendict, bytes, *_COLLECTIONS.values())
        if is_sized and len(value) > self._remaining_bytes:
            raise ValueError("Even a placeholder for each item would be too long.")
        if kind in (dict, frozendict):
            return ["dict", [describe(part) for pair in value.items() for part in pair]]
        if kind in _COLLECTIONS.values():
            return [kind.__name__, [describe(part) for part in value]]
        if issubclass(kind, Enum):
            return ["enum", get_class_path(kind), describe(value.value)]
        if kind is bytes:
            return ["bytes", describe(value.hex())]
        self.is_complete = False
        kept = _get_kept_attributes(value)
        return [
            "missing",
            kind.__name__,
            {name: describe(part) for name, part in kept.items()},
        ]

    def _describe_as_json(self, value: Any) -> Description:
        limit = int(min(self._remaining_bytes, conf.max_result_bytes))
        text = serialization.dump(value, label="value", max_bytes=limit, typed=True)
        self._remaining_bytes -= len(text)
        return ["json", serialization.load(text)]


def _get_kept_attributes(value: Any) -> dict[str, Any]:
    """Return the attributes to store of an object that can't be stored itself."""
    kept = {}
    for name in _KEPT_ATTRIBUTES:
        # Don't call a property, which could query a server.
        part = inspect.getattr_static(value, name, None)
        if type(part) is MemberDescriptorType:
            part = getattr(value, name, None)
        if issubclass(type(part), int | str):
            kept[name] = part
    if _is_request(value):
        kept |= {"method": value.method, **_get_url_attributes(value.url)}
    if "status_code" in kept:
        # In httpx, a response's `request` and `url` are properties that read `_request`.
        state = getattr(value, "__dict__", {})
        request: Any = state.get("request", state.get("_request"))
        if _is_request(request):
            url = state.get("url") or request.url
            kept |= {"request": request, **_get_url_attributes(url)}
        kept["headers"] = getattr(value, "headers", None)
        # Don't download a streamed body. A response that has read its body holds it as bytes.
        if bytes in map(type, state.values()):
            kept |= {"text": value.text, "content": value.content}
    return kept


def _is_request(value: object) -> bool:
    """Return whether the value looks like an HTTP request, without calling a property."""
    method, url = (inspect.getattr_static(value, n, None) for n in ("method", "url"))
    return type(method) is str and type(url).__name__ in ("str", "URL")


def _get_url_attributes(url: object) -> dict[str, Any]:
    """Return the URL as `url`, or as `_short_url` without its credentials, query and fragment."""
    text = _SECRET_URL_PARTS_RE.sub(r"\1", str(url))
    name = "url" if text == str(url) else "_short_url"
    if type(url) is str:
        return {name: text}
    # Unlike a string, a placeholder reports the use of an attribute such as `url.params`.
    description = ["missing", "URL", {"_str": ["json", text]}]
    return {name: Placeholder(description, raise_attribute_error)}


def _get_state(error: BaseException) -> dict[str, Any]:
    """Return an exception's attributes, including those in slots, such as `errno`."""
    state: dict[str, Any] = {"args": error.args}
    for kind in type(error).__mro__:
        for name, slot in vars(kind).items():
            if type(slot) is MemberDescriptorType and hasattr(error, name):
                state[name] = getattr(error, name)
    if isinstance(error, OSError):
        # An OSError prints its filename once that is set, even to None.
        state = {name: part for name, part in state.items() if part is not None}
    return state | vars(error) | {"__cause__": error.__cause__}


def is_dispatch_result(value: object) -> bool:
    """Return whether the value is the result of a dispatch, or a list of such results."""
    results: Any = value if type(value) in (list, tuple) else [value]
    return bool(results) and all(
        type(result) is Dispatch
        or (type(result) is Placeholder and "id" in vars(result))
        or any(kind.__name__ in _TASK_RESULT_CLASSES for kind in type(result).__mro__)
        for result in results
    )


def rebuild(
    description: Description,
    on_missing: OnMissing,
    errors: tuple[BaseException, ...] = (),
) -> Any:
    """Return the value that a Describer has described."""

    def build(part: Description) -> Any:
        return rebuild(part, on_missing, errors)

    match description:
        case ["json", value]:
            return value
        case ["dict", parts]:
            return dict(
                zip(map(build, parts[::2]), map(build, parts[1::2]), strict=True)
            )
        case [name, parts] if name in _COLLECTIONS:
            return _COLLECTIONS[name](map(build, parts))
        case ["bytes", ["json", text]]:
            return bytes.fromhex(text)
        case ["enum", path, value]:
            with contextlib.suppress(KeyError, ValueError):
                return get_loaded_classes(Enum)[path][-1](build(value))
        case ["parent", index] if index < len(errors):
            return errors[index]
        case ["headers", ["json", headers]]:
            return CaseInsensitiveMapping(headers)
        case ["pydantic", title, lines, general]:
            with contextlib.suppress(Exception):
                # Try first without `on_missing`, since the task may not need the class.
                library_errors.build_pydantic_error(
                    title, rebuild(lines, raise_attribute_error)
                )
                return library_errors.build_pydantic_error(
                    title, rebuild(lines, on_missing)
                )
            return build(general)
        case ["exception", paths, message, state]:
            if paths[0].startswith("botocore."):
                library_errors.load_botocore_errors()
            loaded = get_loaded_classes(BaseException)
            for path in set(paths) - loaded.keys():
                # The old module of a class that has moved may still import it.
                if kind := get_exception_class(path):
                    loaded[path] = [kind]
            for path in paths:
                with contextlib.suppress(Exception):
                    return _rebuild_exception(
                        paths, loaded, message, state, on_missing, errors
                    )
                # A class that isn't written in Python may need arguments. Try its bases.
                loaded.pop(path, None)
        case ["dispatch", database, columns, outcome]:
            model = apps.get_model("leasequeue", "Job")
            names = [
                f.attname for f in model._meta.concrete_fields if f.attname in columns
            ]
            job = model.from_db(database, names, [columns[name] for name in names])
            return Dispatch(job, DispatchOutcome(outcome))
        case ["missing", _, _]:
            return Placeholder(description, on_missing)
    return Placeholder(["missing", description[0], {}], on_missing)


def _rebuild_exception(
    paths: list[str],
    loaded: dict[str, list[Any]],
    message: str,
    state: dict[str, Description],
    on_missing: OnMissing,
    parents: tuple[BaseException, ...],
) -> BaseException:
    # A class that is defined in a function exists once for each call of the function. If
    # the class isn't loaded at all, a substitute gets its bases.
    bases = loaded.get(paths[0]) or [k for path in paths for k in loaded.get(path, ())]

    def build(kind: Any, on_missing: OnMissing) -> Any:
        if issubclass(kind, BaseExceptionGroup):
            parts = [
                rebuild(state[name], on_missing) for name in ("message", "exceptions")
            ]
            return BaseExceptionGroup.__new__(kind, *parts)
        # A __new__() that is written in Python may require arguments.
        new = next(k.__new__ for k in kind.__mro__ if inspect.isbuiltin(k.__new__))
        error = new(kind)
        for name, part in state.items():
            with contextlib.suppress(AttributeError, TypeError):
                BaseException.__setattr__(
                    error, name, rebuild(part, on_missing, (*parents, error))
                )
        return error

    if len(bases) == 1 and paths[0] in loaded:
        with contextlib.suppress(Exception):
            if (
                str(build(bases[0], raise_attribute_error))[:MAX_MESSAGE_LENGTH]
                == message
            ):
                return build(bases[0], on_missing)
    module, _, name = paths[0].rpartition(".")
    missing = set() if paths[0] in loaded else set(paths[:-1]) - loaded.keys()
    namespace = {
        "__module__": module,
        "__str__": lambda error: message,
        SUBSTITUTE: {path.rpartition(".")[2] for path in missing},
    }
    if missing:
        namespace["__getattr__"] = Placeholder(
            ["missing", name, {}], on_missing
        ).__getattr__
    return build(type(name, tuple(bases), namespace), on_missing)


def get_missing_classes(error: BaseException) -> set[str]:
    """Return the names of the classes that a rebuilt exception lacks."""
    return vars(type(error)).get(SUBSTITUTE, set())


def raise_attribute_error(name: str) -> NoReturn:
    """Report the use of a Placeholder without affecting the job."""
    raise AttributeError(f"The {name} object was not stored.")


class Placeholder:
    """Stands for an object that wasn't stored, and calls `on_missing` when it is used."""

    # Only some descriptions have these parts. See _get_url_attributes().
    _str: str
    _short_url: "str | Placeholder"

    def __init__(self, description: Description, on_missing: OnMissing) -> None:
        _, self._name, parts = self._description = description
        self._on_missing = on_missing
        vars(self).update(
            {name: rebuild(part, on_missing) for name, part in parts.items()}
        )

    def json(self, **options: Any) -> Any:
        """Parse the body of an HTTP response."""
        return json.loads(str(self.text), **options)

    def __str__(self) -> str:
        if self._name in _TASK_RESULT_CLASSES:
            return str(self.id)
        if "_str" in vars(self):
            return str(self._str)
        self._report_use()

    def __repr__(self) -> str:
        return f"<{self._name} that was not stored>"

    def __getattr__(self, name: str) -> Any:
        if name == "url" and "_short_url" in vars(self):
            with contextlib.suppress(AttributeError):
                self._on_missing(FULL_URL)
            return self._short_url
        # Libraries probe objects for special names.
        if name.startswith("_"):
            raise AttributeError(name)
        self._report_use()

    def _report_use(self, *args: Any, **kwargs: Any) -> NoReturn:
        self._on_missing(self._name)

    __bool__ = __call__ = __eq__ = __getitem__ = __len__ = _report_use
    __float__ = __index__ = __lt__ = __le__ = __gt__ = __ge__ = _report_use
    __hash__ = object.__hash__
