"""The benchmark of limits rejects wrong runs, and its proxy counts round trips."""

import contextlib
import socket
import time
from types import SimpleNamespace

import pytest

from benchmarks.harness.distance import DELAY_SECONDS, DelayingProxy
from benchmarks.peers.workloads import Workload, verify


def verify_runs(workload, runs, inserted=None):
    """Verify runs that are given as (job number, start time, end time)."""
    records = SimpleNamespace(
        all=lambda: [(number, start) for number, start, _ in runs],
        ends=lambda: [(number, end) for number, _, end in runs],
    )
    verify(workload, records, inserted or [number for number, _, _ in runs])


@pytest.mark.parametrize(
    ("workload", "runs", "inserted", "message"),
    [
        (Workload(), [(0, 1, 2), (0, 3, 4)], [0], "more than once"),
        (Workload(), [(0, 1, 2)], [0, 0], "more than once"),
        (Workload(), [(0, 1, 2), (1, 3, 4)], [0], "have no row"),
        (Workload(keys=2), [(0, 1, 4), (2, 3, 5)], None, "2 jobs of 'key 0'"),
        (Workload(is_chain=True), [(0, 1, 3), (1, 2, 4)], None, "its predecessor"),
        (Workload(is_chain=True), [(0, 1, 2), (2, 3, 4)], None, "its predecessor"),
    ],
)
def test_wrong_runs_are_rejected(workload, runs, inserted, message):
    with pytest.raises(AssertionError, match=message):
        verify_runs(workload, runs, inserted)


@pytest.mark.linux
def test_proxy_delays_requests_and_counts_those_that_follow_a_reply():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        contextlib.closing(DelayingProxy(*listener.getsockname())) as proxy,
        socket.create_connection(("127.0.0.1", proxy.port)) as client,
        listener.accept()[0] as server,
    ):
        for round_trips in (1, 2):
            for part in (b"a", b"b"):
                sent = time.perf_counter()
                client.sendall(part)
                assert server.recv(1) == part
                assert time.perf_counter() - sent >= DELAY_SECONDS
            server.sendall(b"c")
            assert client.recv(1) == b"c"
            assert proxy.round_trips == round_trips
        client.close()
        assert server.recv(1) == b""
