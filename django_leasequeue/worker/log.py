"""Writes the worker's log: one line for each change of state, with the facts in `extra`.

Control characters are escaped for terminals, so that a message cannot forge a log line.
"""

import contextlib
import logging
import sys
import unicodedata
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from textwrap import indent
from typing import Any

from django_leasequeue import loggers
from django_leasequeue.jobs.causes import first_line
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.loggers import LogLine, PackageLogger
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Outcome,
    Released,
    RetryLater,
    Snoozed,
    Succeeded,
)
from django_leasequeue.tasks.errors import (
    message_of,
    traceback_of,
)

# The words under which runs are counted by how they ended.
SUCCEEDED = "succeeded"
FAILED = "failed"
RETRIED = "to be retried"
SNOOZED = "snoozed"
CANCELLED = "cancelled"
RELEASED = "given back"
# The outcome was refused, since the job was no longer this worker's.
LOST = "lost"
_WORD_OF: dict[type[Outcome], str] = {
    Succeeded: SUCCEEDED,
    Failed: FAILED,
    RetryLater: RETRIED,
    Snoozed: SNOOZED,
    Cancelled: CANCELLED,
    Released: RELEASED,
}
WORDS = (*_WORD_OF.values(), LOST)


class _WorkerLogger(PackageLogger):
    """The worker's logger, which neither waits for handlers nor raises their errors.

    It queues lines in the threads of jobs too, so that a hung handler keeps no job from running.
    """

    def write(self, line: LogLine) -> None:
        if (enqueue := loggers.enqueue) is not None:
            enqueue(line)
        else:
            try_write(line.write)


def try_write(write: Callable[[], None]) -> None:
    """Call a function that writes a line, and report its error on stderr instead of raising.

    The handlers of `logging` don't raise, but others may, such as one that writes to a database.
    """
    try:
        write()
    except BaseException as error:
        # A task's exception may be formatted here, whose code may raise even SystemExit.
        with contextlib.suppress(BaseException):
            print(f"A log record was lost: {error!r}", file=sys.stderr)


# Control characters, formats such as turns of direction, halves of surrogate pairs, and the
# separators of lines and paragraphs.
_UNSAFE = frozenset({"Cc", "Cf", "Cs", "Zl", "Zp"})
# Types of arguments that need no escaping.
_NUMBERS = (int, float)
# The levels at which outcomes are logged, if not INFO.
_LEVELS: dict[type, int] = {Failed: logging.ERROR, RetryLater: logging.WARNING}
# The loggers to which Django writes what jobs and receivers of signals raise.
_DJANGOS = ("django.tasks", "django.dispatch")
# For stderr, if the project has no handler or its handlers hang.
FORMATTER = logging.Formatter("%(asctime)s %(levelname)s [%(process)d] %(message)s")
logger = _WorkerLogger("django_leasequeue.worker")


def safe(text: object, encoding: str = "utf-8", *, lines: bool = False) -> str:
    r"""Return the text with characters that a terminal would obey written out, such as \x1b.

    `encoding`: that of the terminal; what it can't show is written out, too. `lines`: whether
    line breaks and tabs stay as they are.

    An error's message, a queue's name or an argument may hold escape sequences that move the
    cursor or paste into the shell, and marks that turn the direction of writing.
    """
    allowed = "\n\t" if lines else ""
    text = str(text)
    if lines:
        text = text.replace("\r\n", "\n")
    if not text.isprintable():
        text = "".join(
            char
            if char in allowed or unicodedata.category(char) not in _UNSAFE
            else _escaped(char)
            for char in text
        )
    return text.encode(encoding, "backslashreplace").decode(encoding)


def _escaped(char: str) -> str:
    return char.encode("unicode_escape", "surrogatepass").decode("ascii")


def make_safe(record: logging.LogRecord) -> bool:
    """Escape the control characters in a record. A filter that lets each record pass.

    Names and errors are texts of other people. Only what is written as a line is changed: the
    record's `extra`, and the exception itself, stay as they are.
    """
    args = record.args if isinstance(record.args, tuple) else ()
    for value in args:
        # Most texts are printable, and the check must cost next to nothing for them.
        if (type(value) is str and value.isprintable()) or type(value) in _NUMBERS:
            continue
        record.args = tuple(map(_shown, args))
        break
    error = record.exc_info[1] if record.exc_info else None
    if error is not None:
        # Formatters use this text as it is. It is indented, so no line looks like one of the log.
        record.exc_text = indent(safe(traceback_of(error), lines=True).rstrip(), "  ")
    return True


def _shown(value: Any) -> Any:
    return value if type(value) in _NUMBERS else safe(message_of(value))


logger.logger.addFilter(make_safe)


def log_about(
    write: Callable[..., None],
    job: ClaimedJob,
    text: str,
    *args: Any,
    error: BaseException | None = None,
    **facts: Any,
) -> None:
    """Write a line about one job, by `write`, such as logger.warning.

    `text`: what follows "Job 7 (shop.tasks.send)". `facts`: more for the line's `extra`.
    """
    about = {"job_id": job.id, "task": job.task, "queue": job.queue}
    about |= {"worker": job.worker, **facts}
    text = f"Job %s (%s){text}"
    # The line is that of this function's caller.
    write(text, job.id, job.task, *args, exc_info=error, extra=about, stacklevel=2)


def configure(verbosity: int) -> Callable[[], None]:
    """Set up the log of a worker: to stderr unless the project has configured logging.

    `verbosity`: 0 shows warnings, 1 each change of state, 2 and above everything. Returns
    a function that undoes it.
    """
    # A project that configures logging itself may do so once this package is imported, which
    # disables the loggers that are there.
    logger.logger.disabled = False
    undo = ExitStack()
    for name in _DJANGOS:
        django_logger = logging.getLogger(name)
        django_logger.addFilter(make_safe)
        undo.callback(django_logger.removeFilter, make_safe)
    package = logging.getLogger("django_leasequeue")
    if package.hasHandlers():
        return undo.close
    handler = logging.StreamHandler()
    handler.setFormatter(FORMATTER)
    package.addHandler(handler)
    undo.callback(package.removeHandler, handler)
    undo.callback(package.setLevel, package.level)
    levels = {0: logging.WARNING, 1: logging.INFO}
    package.setLevel(levels.get(verbosity, logging.DEBUG))
    return undo.close


def reaches_terminal(level: int) -> bool:
    """Whether lines of this level are written to a terminal."""
    if not logger.isEnabledFor(level):
        return False
    source: logging.Logger | None = logger.logger
    while source is not None:
        for handler in source.handlers:
            if handler.level <= level and is_terminal(getattr(handler, "stream", None)):
                return True
        source = source.parent if source.propagate else None
    return False


def is_terminal(stream: Any) -> bool:
    """Whether a stream is one; it may be missing, closed, or any object that has write()."""
    try:
        return stream.isatty()
    except (AttributeError, ValueError):
        return False


def plural(number: int, one: str, many: str = "") -> str:
    """Return "1 job" or "2 jobs"; `many`: the plural, `one` and an s unless given."""
    return f"{number} {one if number == 1 else many or f'{one}s'}"


def word_for(outcome: Outcome) -> str:
    """Return the word under which an outcome is counted."""
    return _WORD_OF[type(outcome)]


def log_start(job: ClaimedJob) -> None:
    """Write the line for a job whose task is about to be called."""
    if not logger.isEnabledFor(logging.INFO):
        return
    log_about(logger.info, job, " starts", attempt=job.attempts + 1, waited=job.waited)


def log_outcome(
    job: ClaimedJob, outcome: Outcome, seconds: float, ended_as: Outcome | None = None
) -> None:
    """Write the line for an outcome that is stored; `seconds`: how long the run took.

    `ended_as`: the run's own outcome, which differs if the job was cancelled instead.
    """
    level = _LEVELS.get(type(outcome), logging.INFO)
    if not logger.isEnabledFor(level):
        return
    word, more = word_for(outcome), ""
    facts: dict[str, Any] = {}
    if isinstance(outcome, Failed | RetryLater):
        facts["exception_class"] = outcome.error.get("exception_class")
    if isinstance(outcome, RetryLater | Snoozed):
        facts["retry_in"] = outcome.delay.total_seconds()
    exception: BaseException | None = None
    match outcome:
        case Failed(error, exception=exception):
            more = f": {_brief(error)}"
        case RetryLater(delay, error):
            more = f", in {delay.total_seconds():.1f} s: {_brief(error)}"
            if error.get("traceback"):
                more += f" (traceback: manage.py jobs show {job.id})"
        case Snoozed(delay):
            more = f", for {delay.total_seconds():.1f} s"
        case Cancelled(reason=str(reason)):
            more = " by its own task" + (f": {first_line(reason)}" if reason else "")
        case Cancelled() if isinstance(ended_as, Failed | RetryLater):
            more = f"; its run had failed: {_brief(ended_as.error)}"
        case _:
            pass
    log_about(
        partial(logger.log, level),
        job,
        " %s after %.3f s%s",
        "is to be retried" if word == RETRIED else word,
        seconds,
        more,
        error=exception,
        outcome=word,
        seconds=seconds,
        attempt=job.attempts + 1,
        waited=job.waited,
        **facts,
    )


def log_lost(job: ClaimedJob, outcome: Outcome, holder: str | None, why: str) -> None:
    """Write the line for an outcome that was refused because the lease is another's."""
    text = (
        ': this run ended as "%s", but its outcome is discarded, since %s. %s ran it; the '
        "row is left as %s wrote it."
    )
    words = word_for(outcome), why, job.worker, holder or "nobody"
    log_about(logger.warning, job, text, *words, outcome=LOST, holder=holder)


def log_refused(job: ClaimedJob, outcome: Outcome, error: Exception) -> None:
    """Write the line for an outcome of which only the plainest form could be stored."""
    word = word_for(outcome)
    text = " %s, but the database rejected the details: %s. The outcome was stored without them."
    log_about(logger.warning, job, text, word, error, error=error, outcome=word)


def log_not_stored(job: ClaimedJob, outcome: Outcome, error: Exception) -> None:
    """Write the line for an outcome that the database takes in no form."""
    word = word_for(outcome)
    text = (
        " %s, but the database rejected the update of its row: %s: %s. The update is retried "
        "until the lease expires; then the job runs again."
    )
    words = word, type(error).__name__, str(error).strip()
    log_about(logger.error, job, text, *words, outcome=word)


def _brief(error: dict[str, object]) -> str:
    lines = str(error.get("message", "")).splitlines()
    text = f"{error.get('exception_class', '')}: {lines[0] if lines else ''}"
    return text if len(text) <= 300 else f"{text[:300]}…"
