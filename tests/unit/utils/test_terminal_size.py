"""Tests for finding the width of a stream's terminal."""

import io
import os
import sys

import pytest

from django_leasequeue.utils.terminal_size import get_terminal_width


@pytest.fixture(autouse=True)
def redirect_stdout(monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)
    monkeypatch.setattr(sys, "__stdout__", io.StringIO())


@pytest.mark.parametrize(("columns", "expected"), [(50, 50), (0, 80)])
def test_width_is_that_of_the_streams_terminal(monkeypatch, columns, expected):
    termios = pytest.importorskip("termios")
    controller, terminal = os.openpty()
    with open(controller, "rb"), open(terminal, "w") as stream:
        termios.tcsetwinsize(stream, (24, columns))
        assert get_terminal_width(stream) == expected
        monkeypatch.setenv("COLUMNS", "33")
        assert get_terminal_width(stream) == 33


@pytest.mark.parametrize("stream", [io.StringIO(), object()], ids=["text", "object"])
def test_stream_without_a_file_is_80_wide(stream):
    assert get_terminal_width(stream) == 80
