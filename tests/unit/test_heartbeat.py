"""Tests for the names that identify workers."""

import os
import socket

from django_leasequeue.worker.supervisor.heartbeat import worker_name


def test_worker_names_are_unique():
    names = {worker_name() for _ in range(1000)}
    assert len(names) == 1000


def test_worker_name_contains_host_and_pid():
    host, pid, _ = worker_name().rsplit(":", 2)
    assert (host, int(pid)) == (socket.gethostname(), os.getpid())


def test_worker_name_fits_its_column(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "h" * 255)
    assert len(worker_name()) <= 255


def test_worker_name_is_ascii(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "büro")
    assert worker_name().startswith("b?ro:")
