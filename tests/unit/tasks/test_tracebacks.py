"""Tests for converting exceptions, even badly behaved ones, to entries in Job.errors."""

import json
import sys
import threading
from datetime import UTC, datetime, timedelta, timezone
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_leasequeue.tasks.tracebacks import (
    ERROR_MESSAGE_SIZE_LIMITS,
    TRACEBACK_SIZE_LIMITS,
    clear_traceback_locals,
    describe_error,
)

AT = datetime(2026, 3, 29, 2, 30, tzinfo=timezone(timedelta(hours=2)))


def describe_and_validate(exc):
    """Return the error entry for `exc`, after asserting that it's bounded and storable."""
    entry = describe_error(exc, attempt=2, worker="host:7", at=AT)
    assert set(entry) == {
        "exception_class",
        "message",
        "traceback",
        "attempt",
        "at",
        "worker",
    }
    for key, (chars, size) in {
        "message": ERROR_MESSAGE_SIZE_LIMITS,
        "traceback": TRACEBACK_SIZE_LIMITS,
    }.items():
        assert type(entry[key]) is str
        assert len(entry[key]) <= chars
        assert len(json.dumps(entry[key])) <= size
    assert len(json.dumps(entry)) < 45_000
    for text in (entry["exception_class"], entry["message"], entry["traceback"]):
        assert "\0" not in text
        text.encode("utf-8")
    assert json.loads(json.dumps(entry)) == entry
    return entry


def caught(function, *args):
    """Call the function and return the exception that it raises, with its traceback."""
    try:
        function(*args)
    except BaseException as error:
        return error
    pytest.fail("nothing was raised")


def raise_it(exc, cause=None):
    raise exc from cause


def test_an_error_is_described():
    """The entry has the class, message, traceback, attempt, worker and time in UTC."""
    entry = describe_and_validate(caught(lambda: 1 / 0))
    assert entry["exception_class"] == "builtins.ZeroDivisionError"
    assert entry["message"] == "division by zero"
    assert entry["traceback"].startswith("Traceback (most recent call last):\n")
    assert entry["traceback"].endswith("builtins.ZeroDivisionError: division by zero\n")
    assert "in <lambda>" in entry["traceback"]
    assert "caught(lambda: 1 / 0)" in entry["traceback"]
    assert (entry["attempt"], entry["worker"]) == (2, "host:7")
    assert entry["at"] == "2026-03-29T00:30:00+00:00"
    assert datetime.fromisoformat(entry["at"]).astimezone(UTC) == AT


@given(st.text(st.characters()))
def test_any_message_is_described(message):
    """Whatever text an exception carries, its entry can be stored."""
    describe_and_validate(caught(raise_it, ValueError(message)))


def test_an_error_that_was_never_raised_is_described():
    """An exception without a traceback is formatted as just the final line."""
    assert (
        describe_and_validate(KeyError("x"))["traceback"] == "builtins.KeyError: 'x'\n"
    )
    assert describe_and_validate(KeyError())["traceback"] == "builtins.KeyError\n"


def test_unpicklable_exception_is_described():
    """Only strings are stored, so a local class that holds a lock is no problem."""

    class Local(Exception):
        def __init__(self, code, lock):
            super().__init__(code)
            self.code, self.lock = code, lock

        def __str__(self):
            return f"code {self.code}"

        def __reduce__(self):
            raise TypeError("not to be pickled")

    entry = describe_and_validate(caught(raise_it, Local(7, threading.Lock())))
    assert entry["exception_class"] == f"{__name__}.{Local.__qualname__}"
    assert entry["message"] == "code 7"


def test_exception_class_from_unimportable_module():
    """A class whose module can't be imported is described by its name."""
    gone = type("Gone", (Exception,), {"__module__": "job.only"})
    assert describe_and_validate(gone("x"))["exception_class"] == "job.only.Gone"


def test_huge_message_is_truncated():
    """The message is truncated, also within the traceback, and the frames are kept."""
    entry = describe_and_validate(
        caught(raise_it, ValueError("INSERT " + "é" * 20_000_000))
    )
    assert entry["message"].startswith("INSERT é")
    assert "characters cut) …" in entry["message"]
    assert "in raise_it" in entry["traceback"]
    assert len(entry["traceback"]) < 3_000


def test_multibyte_message_is_truncated_by_size():
    """A message is limited in bytes as well as in characters."""
    entry = describe_and_validate(caught(raise_it, ValueError("😀" * 2_000)))
    assert entry["message"].startswith("😀")
    assert "characters cut) …" in entry["message"]


def build_cause_chain(length):
    error = None
    for number in range(length):
        error = caught(raise_it, ValueError(f"link {number:,}"), error)
    return error


@pytest.mark.parametrize("length", [200, 5_000])
def test_long_chain_of_causes_is_truncated(length):
    """The first and last causes are kept, oldest first, with a count of those omitted."""
    text = describe_and_validate(build_cause_chain(length))["traceback"]
    positions = [
        text.index("ValueError: link 0\n"),
        text.index("ValueError: link 2\n"),
        text.index(f"({length - 8:,} exceptions between these cut)"),
        text.index(f"ValueError: link {length - 5:,}\n"),
        text.index(f"ValueError: link {length - 1:,}\n"),
    ]
    assert positions == sorted(positions)
    assert "link 3\n" not in text
    assert text.count("was the direct cause of") == 7


def test_short_chain_of_causes_is_not_truncated():
    """Up to eight chained exceptions are shown in full."""
    text = describe_and_validate(build_cause_chain(8))["traceback"]
    assert [f"link {number}\n" in text for number in range(8)] == [True] * 8
    assert "cut" not in text


def descend(levels):
    if levels:
        return descend(levels - 1)
    return 1 / 0


def test_deep_traceback_is_truncated():
    """The outermost and innermost frames are kept, with a count of those omitted."""
    original_limit = sys.getrecursionlimit()
    sys.setrecursionlimit(200_000)
    try:
        error = caught(descend, 100_000)
    finally:
        sys.setrecursionlimit(original_limit)
    text = describe_and_validate(error)["traceback"]
    assert "in caught" in text
    assert "(99,962 frames cut)" in text
    assert "return 1 / 0" in text
    assert text.endswith("ZeroDivisionError: division by zero\n")


def test_endless_recursion_is_described():
    entry = describe_and_validate(caught(descend, 10_000_000))
    assert entry["exception_class"] == "builtins.RecursionError"


def test_nul_and_lone_surrogates_are_replaced():
    """Characters that a database would reject are replaced in every string of the entry."""
    odd = type("Odd", (Exception,), {"__module__": "a\0b"})
    odd.__qualname__ = "Odd\ud800"
    error = odd("one\0two\udfff")
    error.add_note("note\0")
    entry = describe_and_validate(error)
    assert entry["message"] == "one\ufffdtwo\ufffd"
    assert entry["exception_class"] == "a\ufffdb.Odd\ufffd"
    assert "note\ufffd" in entry["traceback"]
    worker = describe_error(error, attempt=1, worker="w\0", at=AT)["worker"]
    assert worker == "w\ufffd"


class Stop(BaseException):
    pass


@pytest.mark.parametrize("raised", [ValueError, SystemExit, KeyboardInterrupt, Stop])
def test_exception_whose_str_raises(raised):
    """Even SystemExit and KeyboardInterrupt from `__str__()` are caught."""

    class Unprintable(Exception):
        def __str__(self):
            raise raised

        __repr__ = __str__

    entry = describe_and_validate(caught(raise_it, Unprintable()))
    assert entry["exception_class"].endswith("Unprintable")
    assert "its __str__ raised" in entry["message"]
    assert raised.__name__ in entry["message"]
    assert "in raise_it" in entry["traceback"]


@pytest.mark.parametrize("answer", [None, 7, b"bytes"])
def test_exception_whose_str_returns_a_non_string(answer):
    """The message reports the TypeError that str() raises."""
    odd = type("Odd", (Exception,), {"__str__": lambda self: answer})
    assert "raised builtins.TypeError" in describe_and_validate(odd())["message"]


def test_exception_whose_str_is_a_subclass():
    """A str subclass with overridden methods is converted to a plain str."""

    class Text(str):
        __slots__ = ()

        def __len__(self):
            raise RuntimeError

        __getitem__ = __contains__ = __len__

    odd = type("Odd", (Exception,), {"__str__": lambda self: Text("fine")})
    assert describe_and_validate(odd())["message"] == "fine"


def test_exception_whose_attributes_raise():
    """The traceback is omitted, but the rest of the entry is kept."""

    class Odd(Exception):
        @property
        def __cause__(self):
            raise SystemExit(1)

    entry = describe_and_validate(caught(raise_it, Odd("here")))
    assert entry["message"] == "here"
    assert entry["traceback"] == "(no traceback: reading it raised builtins.SystemExit)"


def test_class_that_hides_its_name():
    """If the metaclass raises on attribute access, the class's built-in name is used."""

    class Meta(type):
        def __getattribute__(cls, name):
            raise RuntimeError

    odd = Meta("Odd", (Exception,), {})
    assert "Odd" in describe_and_validate(odd("x"))["exception_class"]


def test_context_is_shown_unless_suppressed():
    """As in Python, `__context__` is shown except after `raise ... from None`."""

    def second(suppress):
        try:
            1 / 0  # noqa: B018
        except ZeroDivisionError:
            if suppress:
                raise ValueError("second") from None
            raise ValueError("second")  # noqa: B904

    text = describe_and_validate(caught(second, False))["traceback"]
    assert text.index("ZeroDivisionError") < text.index("During handling of the above")
    assert text.index("During handling of the above") < text.index("ValueError: second")
    assert (
        "ZeroDivisionError:"
        not in describe_and_validate(caught(second, True))["traceback"]
    )


def test_cyclic_causes_are_shown_once():
    """Two exceptions that caused each other are shown once each."""
    one, two = ValueError("one"), ValueError("two")
    one.__cause__, two.__cause__ = two, one
    text = describe_and_validate(one)["traceback"]
    assert (text.count("ValueError: one"), text.count("ValueError: two")) == (1, 1)


def test_notes_are_shown_and_bounded():
    """At most ten notes are shown, and `__notes__` is ignored if it isn't a list."""
    error = ValueError("x")
    for number in range(1_000):
        error.add_note(f"note {number}")
    text = describe_and_validate(error)["traceback"]
    assert "note 0\n" in text
    assert "note 9\n" in text
    assert "note 10\n" not in text
    error.__notes__ = 7
    assert describe_and_validate(error)["traceback"] == "builtins.ValueError: x\n"


def test_exception_groups_are_shown_and_bounded():
    """The first members are shown with their tracebacks, followed by a count of the rest."""
    members = [caught(raise_it, ValueError(f"member {n}")) for n in range(1_000)]
    text = describe_and_validate(caught(raise_it, ExceptionGroup("many", members)))[
        "traceback"
    ]
    assert "builtins.ExceptionGroup: many (1000 sub-exceptions)" in text
    assert "  ---- 1 of 1000 ----\n  Traceback (most recent call last):\n" in text
    assert "builtins.ValueError: member 4\n" in text
    assert "member 5" not in text
    assert "(995 exceptions of the group cut)" in text


def test_nested_groups_are_bounded():
    """Nested exception groups are cut off after two levels."""
    error = ValueError("inside")
    for level in range(5_000):
        error = ExceptionGroup(f"level {level}", [error])
    text = describe_and_validate(error)["traceback"]
    assert "ExceptionGroup: level 4999" in text
    assert "ExceptionGroup: level 4997" in text
    assert "level 4996" not in text
    assert "(1 exceptions of the group cut)" in text


def test_frames_without_variables_get_their_source_from_the_loader():
    """Python 3.15 warns about a frame whose globals have a loader but no spec."""
    source = "def fail():\n    1 / 0\n"

    class Loader:
        def get_source(self, name):
            return source

    scope = vars(module_from_spec(ModuleSpec("zipped", Loader())))
    exec(compile(source, "/nowhere/zipped.py", "exec"), scope)
    error = caught(scope["fail"])
    clear_traceback_locals(error)
    assert "1 / 0" in describe_and_validate(error)["traceback"]


def test_source_that_can_not_be_read():
    """If a module loader's get_source() raises, only the frames are omitted."""

    class Loader:
        def get_source(self, name):
            raise RuntimeError

    scope = vars(module_from_spec(ModuleSpec("odd", Loader())))
    exec(compile("def fail():\n    1 / 0\n", "/nowhere/odd.py", "exec"), scope)
    entry = describe_and_validate(caught(scope["fail"]))
    assert entry["message"] == "division by zero"
    assert "(the frames can't be shown: builtins.RuntimeError)" in entry["traceback"]
    assert entry["traceback"].endswith("ZeroDivisionError: division by zero\n")
