"""What is stored and shown of exceptions: bounded text that every database takes."""

import contextlib
import traceback
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from types import CodeType, FunctionType, TracebackType
from typing import Any

from django_leasequeue.storable_text import clean_text

# The longest texts, in characters and in bytes of ASCII JSON. Enough for a message that quotes its
# SQL and for a traceback of a hundred frames; ten entries in one statement stay below half a
# megabyte.
MESSAGE = 2_000, 8_000
TRACEBACK = 16_000, 32_000
NAME = 255


def describe_error(
    exc: BaseException,
    *,
    attempt: int,
    worker: str,
    at: datetime,
    started_at: datetime | None = None,
    cleaned: Callable[[str], str] = str,
) -> dict[str, Any]:
    """Return an exception as an entry of a job's errors: JSON values, safe to store.

    `at`: when it happened; `started_at`: when its run was claimed; aware datetimes.
    `cleaned`: removes from a text what people may not see.
    Never raises because of the exception, and keeps no reference to it. Keys:
    exception_class ("module.Class"), message, traceback, attempt, at (ISO format, UTC),
    worker, and started_at if it is known.
    """
    entry = {
        "exception_class": clean_text(class_name(type(exc)), NAME),
        "message": clean_text(cleaned(message_of(exc)), *MESSAGE),
        "traceback": clean_text(traceback_of(exc, cleaned), *TRACEBACK),
        "attempt": attempt,
        "at": at.astimezone(UTC).isoformat(),
        "worker": clean_text(worker, NAME),
    }
    if started_at is not None:
        entry["started_at"] = started_at.astimezone(UTC).isoformat()
    return entry


# A traceback as text of bounded length
#
# The standard library formats every cause and every frame before anything can be cut, and runs
# the exception's own code in places. Here a long chain, a deep stack and a wide group are cut
# first. Exceptions are code of the task's author: their methods may raise anything, SystemExit
# included, and that must not reach the worker.

# Causes that are kept: the latest say where the error surfaced, the first ones why.
LATEST_CAUSES, FIRST_CAUSES = 5, 3
# Frames kept of each exception: the way in, and the place where it happened.
OUTER_FRAMES, INNER_FRAMES = 15, 25
GROUP_MEMBERS, GROUP_DEPTH = 5, 2
MESSAGE_CHARS = 1_000
NOTES = 10
BECAUSE = "\nThe above exception was the direct cause of the following exception:\n\n"
_DURING = "\nDuring handling of the above exception, another exception occurred:\n\n"


def class_name(kind: type) -> str:
    """Return "module.Class" of a class."""
    try:
        return f"{kind.__module__}.{kind.__qualname__}"
    except Exception:  # a metaclass may answer with anything
        return type.__repr__(kind)


def message_of(value: object) -> str:
    """Return str(value), or a text that says why there is none."""
    try:
        return str.__str__(str(value))
    except BaseException as error:  # its __str__ may raise even SystemExit
        return f"(no text: its __str__ raised {class_name(type(error))})"


def traceback_of(exc: BaseException, cleaned: Callable[[str], str] = str) -> str:
    """Return the traceback as Python prints it, with long parts cut.

    `cleaned`: removes from the exceptions' texts what people may not see.
    """
    try:
        return "".join(_chain(exc, GROUP_DEPTH, cleaned))
    except BaseException as error:  # as in message_of, in any attribute
        return f"(no traceback: reading it raised {class_name(type(error))})"


def _chain(
    exc: BaseException, depth: int, cleaned: Callable[[str], str]
) -> Iterator[str]:
    links = links_of(exc)
    cut = len(links) - LATEST_CAUSES - FIRST_CAUSES
    for place in reversed(range(len(links))):
        if LATEST_CAUSES <= place < LATEST_CAUSES + cut:
            if place == LATEST_CAUSES:
                yield f"\n… ({cut:,} exceptions between these cut) …\n\n"
            continue
        error, joint = links[place]
        yield from _one(error, depth, cleaned)
        yield joint


def links_of(exc: BaseException) -> list[tuple[BaseException, str]]:
    """Return the exception and its causes, latest first, each with the text that follows it."""
    links, seen, joint = [], set(), ""
    error: BaseException | None = exc
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        links.append((error, joint))
        if error.__cause__ is not None:
            error, joint = error.__cause__, BECAUSE
        elif error.__suppress_context__:
            error = None
        else:
            error, joint = error.__context__, _DURING
    return links


def _one(
    exc: BaseException, depth: int, cleaned: Callable[[str], str]
) -> Iterator[str]:
    if exc.__traceback__ is not None:
        yield "Traceback (most recent call last):\n"
        yield from _frames(exc.__traceback__)
    message = clean_text(cleaned(message_of(exc)), MESSAGE_CHARS)
    name = class_name(type(exc))
    yield f"{name}: {message}\n" if message else f"{name}\n"
    for note in notes_of(exc):
        yield f"{clean_text(cleaned(note), MESSAGE_CHARS)}\n"
    if isinstance(exc, BaseExceptionGroup):
        yield from _members(exc, depth, cleaned)


def notes_of(exc: BaseException) -> list[str]:
    """Return the exception's first notes."""
    notes = getattr(exc, "__notes__", ())
    if not isinstance(notes, list | tuple):
        return []
    return [message_of(note) for note in list(notes)[:NOTES]]


def steps_of(start: TracebackType | None) -> Iterator[TracebackType]:
    """Yield the steps of a traceback, the outermost first."""
    while start is not None:
        yield start
        start = start.tb_next


def _frames(start: TracebackType) -> Iterator[str]:
    steps = list(steps_of(start))
    try:
        cut = len(steps) - OUTER_FRAMES - INNER_FRAMES
        if cut <= 0:
            yield from traceback.format_tb(start)
        else:
            yield from traceback.format_tb(start, limit=OUTER_FRAMES)
            yield f"  … ({cut:,} frames cut) …\n"
            yield from traceback.format_tb(steps[-INNER_FRAMES])
    except Exception as error:  # a module's loader, asked for its source, may raise
        yield f"  (the frames can't be shown: {class_name(type(error))})\n"


def _members(
    group: BaseExceptionGroup, depth: int, cleaned: Callable[[str], str]
) -> Iterator[str]:
    members = group.exceptions
    shown = members[:GROUP_MEMBERS] if depth else ()
    for number, member in enumerate(shown, 1):
        text = "".join(_chain(member, depth - 1, cleaned))
        yield f"  ---- {number} of {len(members)} ----\n"
        yield "".join(f"  {line}" for line in text.splitlines(keepends=True))
    if len(members) > len(shown):
        yield f"  … ({len(members) - len(shown):,} exceptions of the group cut) …\n"


# Tracebacks without variables, for the log and for error trackers
#
# A tracker tells failures apart by the frames of their tracebacks, and shows the variables in
# each. Frames made here name a file, a line and a function, and hold no variable.


def _template() -> Iterator[None]:
    yield  # a generator has a frame before it runs, and without a caller


# The code of frames that are made here. Its table of lines, in CPython's own format, knows no line
# and no column, so that a traceback shows the line that it was made with.
_FRAME = _template.__code__.replace(
    co_linetable=b"\xff" * len(_template.__code__.co_code)
)


def step_at(
    code: CodeType,
    line: int,
    module: dict[str, Any],
    following: TracebackType | None = None,
) -> TracebackType:
    """Return the traceback of a line in a function, which is not called.

    `module`: the function's globals; `following`: the frames within it.
    """
    named = _FRAME.replace(
        co_filename=code.co_filename,
        co_name=code.co_name,
        co_qualname=code.co_qualname,
        co_firstlineno=code.co_firstlineno,
    )
    # Python finds the source's lines by these.
    keys = ("__name__", "__loader__")
    known: dict[str, Any] = {key: module[key] for key in keys if key in module}
    frame = FunctionType(named, known)().gi_frame
    # 0, the first instruction: Django's error reports fail on -1, which means an unknown one.
    return TracebackType(following, frame, 0, line)


def step_of_name(name: str, following: TracebackType | None) -> TracebackType:
    """Return the traceback for a function of which only the dotted name is known."""
    module, _, function = name.rpartition(".")
    code = _template.__code__.replace(
        co_filename=f"<{name}>",
        co_name=function,
        co_qualname=function,
        co_firstlineno=1,
    )
    return step_at(code, 1, {"__name__": module}, following)


def without_variables(start: TracebackType | None) -> TracebackType | None:
    """Return a traceback without its variables; of very many frames, the outer and inner ones."""
    steps = list(steps_of(start))
    if len(steps) > OUTER_FRAMES + INNER_FRAMES:
        steps = [*steps[:OUTER_FRAMES], *steps[-INNER_FRAMES:]]
    made: TracebackType | None = None
    for step in reversed(steps):
        frame = step.tb_frame
        made = step_at(frame.f_code, step.tb_lineno, frame.f_globals, made)
    return made


def forget_variables(error: BaseException) -> None:
    """Take the variables out of the tracebacks of an error, and of all that led to it.

    Variables may hold much memory, or objects that are closed only once nothing refers to them,
    such as a cursor in the middle of its rows.
    """
    left: list[BaseException | None] = [error]
    seen = set[int]()
    # Exceptions are the project's code: reading them may raise anything.
    with contextlib.suppress(BaseException):
        while left:
            one = left.pop()
            if one is None or id(one) in seen:
                continue
            seen.add(id(one))
            # Not frame.clear(), which would end a coroutine that goes on elsewhere.
            set_traceback(one, without_variables(one.__traceback__))
            left += [one.__cause__, one.__context__]
            if isinstance(one, BaseExceptionGroup):
                left += one.exceptions


def set_traceback(error: BaseException, start: TracebackType | None) -> None:
    """Give an error this traceback, even if its class overrides with_traceback()."""
    BaseException.with_traceback(error, start)
