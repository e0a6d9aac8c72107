"""Find the place in the project's code at which a stored error occurred.

The place is derived from the text of the traceback and the task's name alone. Errors
that earlier releases stored therefore have one too, and every process arrives at the
same place, wherever the code is installed on its host.
"""

import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from pkgutil import iter_modules
from typing import NamedTuple

from django_leasequeue.tasks.tracebacks import (
    CAUSE_SEPARATOR,
    CONTEXT_SEPARATOR,
    TRACEBACK_HEADER,
)

# Unlike a project's own subclasses, these classes say nothing about an error.
GROUP_CLASS_PATHS = ("builtins.ExceptionGroup", "builtins.BaseExceptionGroup")
_SEPARATOR_RE = re.compile(f"({CAUSE_SEPARATOR}|{CONTEXT_SEPARATOR})")
# Only the indented lines directly below the header are frames. A message may quote some too.
_STACK_RE = re.compile(rf"{re.escape(TRACEBACK_HEADER)}(?:  .*\n)*")
_LAST_LINE_RE = re.compile(rf"(?:{_STACK_RE.pattern})?([\w.<>]+)(?:: ?(.*)|\n)")
_FRAME_RE = re.compile(r'^  File "(.+)", line (\d{1,9}), in (.+)$', re.MULTILINE)
_FIRST_MEMBER_RE = re.compile(r"^  ---- 1 of \d+ ----\n((?:  (?!----).*\n)*)", re.M)
_CUT_RE = re.compile(r"… \([\d,]+ characters cut\) …")
_INSTALLED_RE = re.compile(r"^.*/(?:site|dist)-packages/")
_STANDARD_LIBRARY_RE = re.compile(
    r"^<|/lib(?:64)?/(?:python|pypy)\d[\d.]*t?/|^[A-Za-z]:.*/Lib/"
)
_SUBPACKAGES = "|".join(
    m.name for m in iter_modules([str(Path(__file__).parents[2])]) if m.ispkg
)
# Stored tracebacks also name the folders that the package had up to 0.6.0.
_OLD_SUBPACKAGES = "concurrency|live_limits|private_api|queues|shares|steps|workflows"
# A file in a checkout of this package. A directory above the project may have its name too.
_OWN_FILE_RE = re.compile(
    rf"/django_leasequeue/(?:(?:{_SUBPACKAGES}|{_OLD_SUBPACKAGES})/|\w+\.py$)"
)
# Whether these have frames of their own depends on the version of Python.
_COMPREHENSIONS = frozenset({"<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>"})
# A traceback has at least this many characters of a message before it cuts the rest.
_UNCUT_MESSAGE_LENGTH = 200


class Place(NamedTuple):
    """A line of code. `file` lacks the directory in which the code is installed."""

    file: str
    function: str
    line: int

    def __str__(self) -> str:
        return f"{self.file}:{self.line} in {self.function}"


def find_place(
    task: str, exception_class: str, message: str, traceback: str
) -> Place | None:
    """Return the innermost frame of an error that belongs to the project.

    The exception named by `raise ... from` and the first member of an exception group
    count as further in. Without a frame of the project, return the innermost frame of an
    installed package, or else None.
    """
    traceback = _repair_cut(traceback)
    # Drop the message, in which the errors of earlier releases have quoted tracebacks that
    # aren't indented. A group's message must stay, because the members follow it.
    if message and not message.endswith(("sub-exception)", "sub-exceptions)")):
        last_line = f"\n{exception_class}: {message[:_UNCUT_MESSAGE_LENGTH]}"
        if (start := traceback.rfind(last_line)) >= 0:
            traceback = traceback[: start + 1]
    return _find_place_in_stacks(task, tuple(_iter_stacks(traceback)))


def find_chained_class(traceback: str) -> str:
    """Return the class of the exception that an error was raised from, or ""."""
    *earlier, _last = _SEPARATOR_RE.split(_repair_cut(traceback))
    if not earlier or earlier[-1] != CAUSE_SEPARATOR:
        return ""
    last_line = _LAST_LINE_RE.match(earlier[-2])
    return last_line[1] if last_line else ""


def find_first_member(traceback: str) -> tuple[str, str] | None:
    """Return the class and the message's first line for the first member of the last group."""
    # A cut is not repaired, since that would separate a member from its last line.
    for text in reversed(_SEPARATOR_RE.split(traceback)):
        if member := _FIRST_MEMBER_RE.search(text):
            raised = _SEPARATOR_RE.split(re.sub("(?m)^  ", "", member[1]))[-1]
            if not (line := _LAST_LINE_RE.match(raised)):
                return None
            if line[1] in GROUP_CLASS_PATHS:
                return find_first_member(raised)
            return line[1], line[2] or ""
    return None


def _repair_cut(traceback: str) -> str:
    """Turn the halves of a traceback whose middle was cut into two chained exceptions."""
    for cut in _CUT_RE.finditer(traceback):
        # Long messages have cuts too, but not in the exact middle of the traceback.
        if len(traceback) - cut.end() - cut.start() in (0, 1):
            head = traceback[: traceback.rfind("\n", 0, cut.start()) + 1]
            tail = traceback[cut.end() :].partition("\n")[2]
            return f"{head}{CONTEXT_SEPARATOR}{TRACEBACK_HEADER}{tail}"
    return traceback


def _iter_stacks(traceback: str) -> Iterator[str]:
    """Yield the frames of each exception as text, starting with the best place to look."""
    parts = _SEPARATOR_RE.split(traceback)
    exceptions, separators = parts[::2], parts[1::2]
    root = len(separators)
    while root and separators[root - 1] == CAUSE_SEPARATOR:
        root -= 1
    # An exception that was merely being handled is not the reason for the error.
    for text in (*exceptions[root:], *reversed(exceptions[:root])):
        if member := _FIRST_MEMBER_RE.search(text):
            yield from _iter_stacks(re.sub("(?m)^  ", "", member[1]))
        if stack := _STACK_RE.match(text):
            yield stack[0]


# The jobs of a mass failure have the same stacks, and differ only in their messages.
@lru_cache(maxsize=256)
def _find_place_in_stacks(task: str, stacks: tuple[str, ...]) -> Place | None:
    frames = [
        Place(path.replace("\\", "/"), function, int(line))
        for stack in stacks
        for path, line, function in reversed(_FRAME_RE.findall(stack))
        if function not in _COMPREHENSIONS
    ]
    paths = [frame.file for frame in frames]
    task_package = task.partition(".")[0]
    # A task may be named after a library that it calls, such as "stripe.sync".
    is_task_installed = not any(
        _get_installed_package(called) == task_package and _is_project_file(caller)
        for called, caller in pairwise(paths)
    )
    fallback = None
    for frame in frames:
        if _is_project_file(frame.file):
            root = _find_root(task, paths)
            return frame._replace(file=_shorten_path(frame.file, root))
        if package := _get_installed_package(frame.file):
            place = frame._replace(file=_INSTALLED_RE.sub("", frame.file))
            if is_task_installed and package == task_package:
                return place
            if package != "django_leasequeue":
                fallback = fallback or place
    return fallback


def _is_project_file(path: str) -> bool:
    """Return whether a file is neither installed, nor Python's, nor this package's."""
    return not (
        _INSTALLED_RE.match(path)
        or _STANDARD_LIBRARY_RE.search(path)
        or _OWN_FILE_RE.search(path)
    )


def _get_installed_package(path: str) -> str:
    """Return the top-level package of an installed file, or "" for any other file."""
    if installed := _INSTALLED_RE.match(path):
        return path[installed.end() :].partition("/")[0].removesuffix(".py")
    return ""


def _find_root(task: str, paths: list[str]) -> str:
    """Return the directory from which the task's module was imported, or "" if unknown."""
    names = task.split(".")
    for length in range(len(names) - 1, 0, -1):
        module = "/".join(names[:length])
        for path in paths:
            for file in (f"{module}.py", f"{module}/__init__.py"):
                if path.endswith(f"/{file}"):
                    return path.removesuffix(file)
    return ""


def _shorten_path(path: str, project_root: str) -> str:
    """Return the part of a path that stays the same when the project is deployed again."""
    if project_root and path.startswith(project_root):
        return path.removeprefix(project_root)
    # A directory with digits or punctuation in its name may be that of a release.
    directory, name = ["", *path.split("/")][-2:]
    return f"{directory}/{name}" if re.fullmatch(r"[^\W\d]+", directory) else name
