"""Write what the commands tell: tables, texts, JSON and errors.

Everything is made safe first, since a job's texts could hold codes that a terminal obeys.
"""

import getpass
import io
import json
import os
import textwrap
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import Any
from uuid import UUID

from django.core.management.base import CommandError, OutputWrapper
from django.db import Error
from django.db.models import Model, QuerySet
from rich.cells import cell_len
from rich.console import Console
from rich.style import Style
from rich.table import Table
from rich.text import Text

from django_leasequeue import db
from django_leasequeue.worker.log import safe

# Columns where there is no terminal to ask: nothing is cut or wrapped for a file or a pipe.
_WIDE = 10_000
# Characters that a folded column has at least.
_NARROWEST = 8
# The colours of statuses.
_STYLES = {
    "pending": "yellow",
    "running": "blue",
    "succeeded": "green",
    "failed": "red",
    "cancelled": "dim",
}


class Screen:
    """Where a command writes tables and texts, be it a terminal or not. All is made safe.

    `out`: the command's stdout. `color`: None for as the stream suits.
    """

    def __init__(self, out: OutputWrapper, color: bool | None = None) -> None:
        self._out = out
        self._is_terminal = out.isatty()
        self._color = self._is_terminal if color is None else color
        self._encoding = getattr(out, "encoding", None) or "utf-8"
        self._width = Console(file=io.StringIO()).width

    def table(
        self,
        titles: Sequence[str],
        rows: Iterable[Sequence[Any]],
        fold: Collection[str],
    ) -> None:
        """Write a table; None is a dash, and what is a status has its colour.

        `fold`: titles of columns that go over several lines where there is little room.
        """
        rows = list(rows)
        if self.fits(titles, rows):
            self._write_padded(titles, rows)
            return
        table = Table(box=None, pad_edge=False, header_style="bold")
        for title in titles:
            shown = Text(safe(title, self._encoding))
            width = _NARROWEST if title in fold else None
            table.add_column(
                shown, overflow="fold", no_wrap=width is None, min_width=width
            )
        for row in rows:
            table.add_row(*map(self._cell, row))
        self._write(table)

    def records(self, titles: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
        """Write a table, or if it has no room each row on several lines: no name is split."""
        if self.fits(titles, rows):
            self._write_padded(titles, rows)
            return
        for row in rows:
            first, *others = (
                f"{title} {self._shown(value)}"
                for title, value in zip(titles, row, strict=True)
            )
            lines = [first]
            for text in others:
                if len(lines) > 1 and cell_len(f"{lines[-1]}, {text}") <= self._width:
                    lines[-1] += f", {text}"
                else:
                    lines.append(f"  {text}")
            self._say("\n".join(lines))

    def fits(self, titles: Sequence[str], rows: Iterable[Sequence[Any]]) -> bool:
        """Whether a table has room without folding or cutting a cell."""
        if not self._is_terminal:
            return True
        widths = [
            max(cell_len(self._shown(value)) for value in column)
            for column in zip(titles, *rows, strict=True)
        ]
        return sum(widths) + 2 * (len(widths) - 1) <= self._width

    def facts(self, facts: Iterable[tuple[str, Any]]) -> None:
        """Write names and what they are, one pair a line."""
        table = Table(box=None, pad_edge=False, show_header=False)
        table.add_column(style="bold", no_wrap=True)
        table.add_column(overflow="fold")
        for name, value in facts:
            table.add_row(
                Text(safe(name, self._encoding)), self._cell(value, lines=True)
            )
        self._write(table)

    def gap(self) -> None:
        """Write an empty line."""
        self._say("")

    def text(self, text: str, *, lines: bool = False) -> None:
        """Write a text. `lines`: whether it keeps its line breaks, and gets no others."""
        text = safe(text, self._encoding, lines=lines)
        if self._is_terminal and not lines and len(text) > self._width:
            # The terminal would break the line in the middle of a name.
            text = textwrap.fill(
                text,
                self._width,
                subsequent_indent="    ",
                break_long_words=False,
                break_on_hyphens=False,
            )
        self._say(text)

    def _shown(self, value: Any) -> str:
        return "-" if value is None else safe(value, self._encoding)

    def _write_padded(
        self, titles: Sequence[str], rows: Iterable[Sequence[Any]]
    ) -> None:
        """Write a table in which nothing folds. Rich's layout takes minutes for 100,000 rows."""
        table = [[self._shown(value) for value in row] for row in (titles, *rows)]
        widths = [max(map(cell_len, column)) for column in zip(*table, strict=True)]
        lines: list[str] = []
        for row in table:
            line = ""
            for text, width in zip(row, widths, strict=True):
                style = _STYLES.get(text) if lines else "bold"
                line += (
                    Style.parse(style).render(text) if style and self._color else text
                )
                line += " " * (width - cell_len(text) + 2)
            lines.append(line.rstrip())
        self._say("\n".join(lines))

    def _cell(self, value: Any, *, lines: bool = False) -> Text:
        if value is None:
            return Text("-", style="dim")
        shown = safe(value, self._encoding, lines=lines)
        # Text, since a str would be read for markup.
        return Text(shown, style=_STYLES.get(shown, ""))

    def _write(self, table: Table) -> None:
        drawn = io.StringIO()
        console = Console(
            file=drawn,
            force_terminal=self._color,
            no_color=not self._color,
            width=None if self._is_terminal else _WIDE,
            markup=False,
            highlight=False,
            emoji=False,
            legacy_windows=False,
        )
        console.print(table)
        self._say("\n".join(line.rstrip() for line in drawn.getvalue().splitlines()))

    def _say(self, text: str) -> None:
        try:
            self._out.write(text)
            self._out.flush()
        except BrokenPipeError:
            # Its reader has enough, as `head` has; what is buffered is written at the exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), self._out.fileno())


@contextmanager
def database_errors_told(rows: QuerySet[Model]) -> Iterator[None]:
    """Raise an error of the rows' database as a CommandError that says what is to be done."""
    try:
        with db.saying_what_to_migrate(rows):
            yield
    except Error as error:
        raise CommandError(
            f"Error from the database {rows.db!r}: {told(error)}"
        ) from error


def told(error: BaseException) -> str:
    """Return an error's message and its notes, as sentences of one text if there are any.

    Safe for a terminal: a database quotes what a statement holds.
    """
    said, notes = str(error).strip(), getattr(error, "__notes__", ())
    if notes and not said.endswith((".", "!", "?")):
        said += "."
    return safe(" ".join([said, *notes]), lines=True)


def as_json(value: Any) -> str:
    """Return the value as a JSON document; instants are ISO 8601, spans are seconds.

    ASCII alone, so that no terminal obeys any of it and every one can show it.
    """
    return json.dumps(value, indent=2, default=_plain)


def _plain(value: Any) -> Any:
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, UUID):
        return str(value)
    raise TypeError(f"{type(value).__name__} is not JSON serializable.")


def system_user() -> str:
    """Return the name of the operating system's user, "" if there is none."""
    try:
        return getpass.getuser()
    except (ImportError, KeyError, OSError):
        return ""  # a process in a container may have no name
