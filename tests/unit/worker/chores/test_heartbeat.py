"""Tests for the names that identify workers."""

import os
import socket

from django_leasequeue.worker.chores.heartbeat import generate_worker_name


def test_worker_names_are_unique():
    names = {generate_worker_name() for _ in range(1000)}
    assert len(names) == 1000


def test_worker_name_contains_host_and_pid():
    host, pid, _ = generate_worker_name().rsplit(":", 2)
    assert (host, int(pid)) == (socket.gethostname(), os.getpid())


def test_worker_name_fits_its_column(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "h" * 255)
    assert len(generate_worker_name()) <= 255


def test_worker_name_is_ascii(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "büro")
    assert generate_worker_name().startswith("b?ro:")
