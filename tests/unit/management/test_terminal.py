"""Tests that management commands print job data with control characters escaped."""

import io
import json
import os
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest
from django.core.management import CommandError, call_command
from django.core.management.base import OutputWrapper
from wcwidth import strip_sequences

from django_leasequeue.management.terminal import TerminalWriter, to_json
from django_leasequeue.worker.reporting.log import escape_for_terminal

# Escape sequences that clear the screen, set the window title, write to the clipboard,
# hide text and reverse its direction, followed by markup.
CONTROL_SEQUENCES = (
    "\x1b[2J\x1b]0;owned\x07\x1b]52;c;cm0=\x07\x9b8m\u202eabc\u2028[red]x[/] :boom:\r"
)


class Terminal(io.StringIO):
    encoding = "utf-8"

    def isatty(self):
        return True


def render(stream, draw, **options):
    draw(TerminalWriter(OutputWrapper(stream), **options))
    return stream.getvalue()


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("Zoë 漢字 🎉", "Zoë 漢字 🎉"),
        ("\x1b[31mred", r"\x1b[31mred"),
        ("a\nb\tc\rd\0", r"a\nb\tc\rd\x00"),
        ("\x7f\x9b", r"\x7f\x9b"),
        ("\u202e\u200b\u2028\ufeff", r"\u202e\u200b\u2028\ufeff"),
        ("\ud800", r"\ud800"),
        (7, "7"),
    ],
)
def test_safe_escapes_control_characters(text, shown):
    assert escape_for_terminal(text) == shown


def test_safe_can_keep_newlines_and_tabs():
    assert escape_for_terminal("a\r\nb\tc\x1b\rd", lines=True) == "a\nb\tc\\x1b\\rd"


def test_safe_escapes_characters_outside_the_encoding():
    assert escape_for_terminal("Zoë 漢", "latin-1") == r"Zoë \u6f22"
    assert escape_for_terminal("Zoë", "ascii") == r"Zo\xeb"


@pytest.mark.parametrize("color", [True, False])
@pytest.mark.parametrize("stream", [Terminal, io.StringIO])
def test_screen_output_has_no_control_characters_from_data(stream, color):
    """The only control characters left are newlines and the command's own color codes."""

    def draw(screen):
        screen.write_table(
            ["id", CONTROL_SEQUENCES],
            [[CONTROL_SEQUENCES, "failed"], [None, 3]],
            {CONTROL_SEQUENCES},
        )
        screen.write_name_value_pairs(
            [("error", f"{CONTROL_SEQUENCES}\n{CONTROL_SEQUENCES}")]
        )
        screen.write_text(CONTROL_SEQUENCES)

    text = render(stream(), draw, color=color)
    for style in ("\x1b[1m", "\x1b[0m", "\x1b[2m", "\x1b[31m", "\x1b[1;31m"):
        text = text.replace(style, "")
    assert not [char for char in text if char < " " and char != "\n"]
    assert not {"\x1b", "\x9b", "\u202e"}.intersection(text)
    folded = "".join(text.split())
    assert "[red]x[/]:boom:" in folded


def test_closed_output_pipe_is_ignored():
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as stream:
        screen = TerminalWriter(OutputWrapper(stream))
        screen.write_text("one")
        screen.write_text("two")


def test_text_is_word_wrapped_on_a_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "20")
    text = "5 jobs in queue web-hooks"
    assert render(Terminal(), lambda screen: screen.write_text(text)).splitlines() == [
        "5 jobs in queue",
        "    web-hooks",
    ]
    assert render(io.StringIO(), lambda screen: screen.write_text(text)) == f"{text}\n"
    kept = render(Terminal(), lambda screen: screen.write_text(text, lines=True))
    assert kept == f"{text}\n"


def test_table_layout():
    rows = [[1, "failed", None], [22, "pending", "x" * 300]]
    text = render(
        io.StringIO(),
        lambda screen: screen.write_table(["id", "status", "q"], rows, "q"),
    )
    assert text.splitlines() == [
        "id  status   q",
        "1   failed   -",
        f"22  pending  {'x' * 300}",
    ]


def test_table_without_rows_has_its_titles():
    text = render(io.StringIO(), lambda screen: screen.write_table(["a", "b"], [], ()))
    assert text == "a  b\n"


@pytest.mark.parametrize("color", [True, False])
def test_columns_are_aligned_by_display_width(color):
    rows = [["漢字", 1], ["🎉", 2], ["e\u0301", 3], ["failed", 4]]
    text = render(
        Terminal(), lambda screen: screen.write_table("ab", rows, ()), color=color
    )
    assert strip_sequences(text).splitlines() == [
        "a       b",
        "漢字    1",
        "🎉      2",
        "e\u0301       3",
        "failed  4",
    ]


def test_only_the_widest_wrapping_columns_shrink(monkeypatch):
    monkeypatch.setenv("COLUMNS", "40")
    titles = ["at", "name", "result"]
    rows = [["2026-01-02 03:04:05", "charge", "漢字" * 4 + " is web-hooks"]]
    text = render(
        Terminal(), lambda screen: screen.write_table(titles, rows, {"name", "result"})
    )
    assert strip_sequences(text).splitlines() == [
        "at                   name    result",
        "2026-01-02 03:04:05  charge  漢字漢字漢",
        "                             字漢字 is",
        "                             web-hooks",
    ]


def test_narrow_terminal_loses_no_column(monkeypatch):
    monkeypatch.setenv("COLUMNS", "10")
    rows = [["2026-01-02", "x" * 10]]
    text = render(Terminal(), lambda screen: screen.write_table("ab", rows, "b"))
    assert strip_sequences(text).split() == ["a", "b", "2026-01-02", "x" * 8, "xx"]


def test_values_keep_their_lines_and_wrap_only_on_a_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "20")

    def draw(screen):
        screen.write_name_value_pairs(
            [("id", None), ("args", "[\n  one two three four")]
        )

    start = ["id    -", "args  ["]
    piped = render(io.StringIO(), draw).splitlines()
    assert piped == [*start, "        one two three four"]
    wrapped = render(Terminal(), draw, color=False).splitlines()
    assert wrapped == [*start, "        one two", "      three four"]


def test_colours_are_for_terminals_only():
    def draw(screen):
        screen.write_table(["status"], [["failed"]], ())

    assert "\x1b[31m" in render(Terminal(), draw)
    assert "\x1b" not in render(Terminal(), draw, color=False)
    assert "\x1b" not in render(io.StringIO(), draw)
    assert "\x1b[31m" in render(io.StringIO(), draw, color=True)


def test_json_is_ascii():
    value = {
        "text": CONTROL_SEQUENCES,
        "at": datetime(2026, 1, 2, tzinfo=UTC),
        "span": timedelta(minutes=1),
        "token": UUID(int=7),
    }
    text = to_json(value)
    assert text.isascii() and not [c for c in text if c < " " and c != "\n"]
    assert json.loads(text) == {
        "text": CONTROL_SEQUENCES,
        "at": "2026-01-02T00:00:00+00:00",
        "span": 60.0,
        "token": str(UUID(int=7)),
    }
    with pytest.raises(TypeError, match="object"):
        to_json(object())


@pytest.mark.parametrize(
    "command",
    [
        "jobs list --queue",
        "jobs list --task",
        "jobs list --search",
        "jobs cancel --group",
        "jobs group",
        "jobs stats --queue",
        "jobs schedules pause",
        "jobs schedules --search",
        "checkjobs --queue",
        "checkjobs --host",
        "prunejobs --queue",
    ],
)
def test_invalid_utf_8_argument_is_a_usage_error(command):
    with pytest.raises(CommandError, match="is not valid UTF-8"):
        call_command(*command.split(), "caf\udce9")
