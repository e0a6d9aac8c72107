"""Tests for the private database servers that the test suite starts."""

import socket
from types import SimpleNamespace

import pytest

from tests.support.databases import server_programs, servers
from tests.support.databases.server_programs import Program
from tests.support.helpers import in_thread


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ('#!/bin/sh\n# --no-defaults must be first\nexec mysqld "$@"\n', True),
        ('#!/bin/sh\nexec mysqld --no-defaults "$@"\n', False),
        ("\x7fELF --no-defaults", True),
    ],
)
def test_no_defaults_flag_is_passed_only_once(tmp_path, text, first):
    """The flag must come first, and MYSQLD may be a wrapper script that already passes it."""
    program = tmp_path / "mysqld"
    program.write_text(text)
    server = servers.MySQL(Program("mysql", program, "9.7"))
    try:
        assert ("--no-defaults" in server.base_arguments()) is first
    finally:
        server.stop()


def test_mariadb_without_its_client_package_is_not_installed(tmp_path, monkeypatch):
    """The test command then installs the package, instead of failing to start the server."""
    server = tmp_path / "sbin" / "mariadbd"
    server.parent.mkdir()
    server.write_text("#!/bin/sh\necho mariadbd Ver 99.1.0-MariaDB\n")
    server.chmod(0o755)
    monkeypatch.setenv("PATH", str(server.parent))
    find = server_programs.find.__wrapped__
    with pytest.raises(server_programs.ServerMissing, match="is not installed"):
        find("mariadb-99.1")

    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "my_print_defaults").touch()
    assert find("mariadb-99.1").path == server


@pytest.mark.parametrize(
    ("pid", "status", "ready"),
    [
        (2, "ready   ", True),
        (2, "standby ", True),
        (2, "starting", False),
        # A stale pid file, left by a server that was killed.
        (1, "ready   ", False),
    ],
)
def test_postgres_is_ready_once_its_pid_file_says_so(tmp_path, pid, status, ready):
    server = servers.Postgres(Program("postgres", tmp_path / "postgres", "15"))
    try:
        server.data.mkdir()
        lines = [pid, server.data, 0, 5432, "", "127.0.0.1", "", status]
        (server.data / "postmaster.pid").write_text("\n".join(map(str, lines)))
        server.process = SimpleNamespace(pid=2, poll=lambda: 0)
        assert server.is_ready() is ready
    finally:
        server.stop()


@pytest.mark.parametrize("written", [None, "", "2\n"])
def test_postgres_with_an_incomplete_pid_file_is_not_ready(tmp_path, written):
    server = servers.Postgres(Program("postgres", tmp_path / "postgres", "15"))
    try:
        server.data.mkdir()
        if written is not None:
            (server.data / "postmaster.pid").write_text(written)
        server.process = SimpleNamespace(pid=2, poll=lambda: 0)
        assert server.is_ready() is False
    finally:
        server.stop()


@pytest.mark.parametrize(
    ("pid", "ready"),
    [
        ("2\n", True),
        # With a stale or missing pid file, the port belongs to another server.
        ("1\n", False),
        (None, False),
    ],
)
def test_a_mysql_is_ready_once_its_own_port_answers(tmp_path, pid, ready):
    server = servers.MySQL(Program("mysql", tmp_path / "mysqld", "9.7"))
    try:
        if pid is not None:
            server.pid_file.write_text(pid)
        server.process = SimpleNamespace(pid=2, poll=lambda: 0)
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            in_thread(lambda: send_mysql_greeting(listener)),
        ):
            server.port = listener.getsockname()[1]
            assert server.is_ready() is ready
            # Unblock the fake server's accept() in case is_ready() didn't connect.
            socket.create_connection(("127.0.0.1", server.port)).close()
    finally:
        server.stop()


def send_mysql_greeting(listener):
    connection, _ = listener.accept()
    with connection:
        connection.sendall(b"\x01\0\0\0\x0a")


def test_free_port_never_returns_a_port_twice(monkeypatch):
    """This holds even if nothing is listening on the first port yet."""
    monkeypatch.setattr(servers.random, "sample", lambda ports, number: ports)
    assert servers.free_port() != servers.free_port()


def test_free_port_needs_no_proc(monkeypatch, tmp_path):
    monkeypatch.setattr(servers, "EPHEMERAL_PORTS_FILE", tmp_path / "missing")
    assert 10_000 <= servers.free_port() < 49_152
