"""Tests for the ranking that decides which idle process reacts to new jobs."""

import random

import pytest

from django_leasequeue import clock
from django_leasequeue.worker.wakeups.peers import PeerRanking, get_peer_group
from tests.support.workers import options


@pytest.fixture(autouse=True)
def frozen_clock(monkeypatch):
    monkeypatch.setattr(clock, "now", lambda: 1000.0)


def broadcast(peers, announcement):
    """Deliver an announcement to all peers, and return those that must poll."""
    return [peer for peer in peers if peer.record_announcement(announcement)]


def announce(peers, sender, load):
    return broadcast(peers, sender.build_announcement(load))


def create_idle_peers(count):
    """Return idle peers in the order of their ranks."""
    peers = [PeerRanking() for _ in range(count)]
    for peer in reversed(peers):
        announce(peers, peer, 0)
    return peers


def get_first(peers):
    return [peer for peer in peers if peer.is_first]


def test_lowest_load_and_then_latest_announcement_ranks_first():
    a, b, c = peers = create_idle_peers(3)
    assert get_first(peers) == [a]
    assert announce(peers, a, 1) == [b]
    assert announce(peers, b, 2) == [c]
    assert announce(peers, c, 3) == [a]
    assert announce(peers, b, 1) == [b]
    assert get_first(peers) == [b]


def test_all_react_while_all_are_full():
    a, b = peers = create_idle_peers(2)
    announce(peers, a, None)
    assert get_first(peers) == [b]
    announce(peers, b, None)
    assert get_first(peers) == [a, b]


def test_eviction_passes_over_the_first_peer():
    a, b, c = peers = create_idle_peers(3)
    assert broadcast(peers, c.build_eviction()) == [b]
    assert a.announced_load is None


def test_many_dead_peers_need_few_evictions():
    """Each eviction takes a job that has waited for a fallback poll."""
    [survivor] = peers = create_idle_peers(1)
    for _ in range(1000):
        announce(peers, PeerRanking(), 0)
    for _ in range(11):
        eviction = survivor.build_eviction()
        assert len(eviction) < 8000
        broadcast(peers, eviction)
    assert survivor.is_first


def test_mistaken_evictions_do_not_grow():
    first, *_, last = peers = create_idle_peers(5)
    for _ in range(3):
        broadcast(peers, last.build_eviction())
        assert [peer for peer in peers if peer.announced_load is None] == [first]
        announce(peers, first, 0)


def test_burst_spreads_exponentially():
    peers = create_idle_peers(200)
    polling, full, rounds = peers[:1], set(), 0
    while polling:
        full.update(polling)
        woken = [peer for sender in polling for peer in announce(peers, sender, None)]
        polling = [peer for peer in dict.fromkeys(woken) if peer not in full]
        rounds += 1
    assert len(full) == 200
    assert rounds <= 9


@pytest.mark.parametrize("is_dispatched", [True, False])
def test_separate_jobs_are_not_a_burst(monkeypatch, is_dispatched):
    """Each job has its own notification, or becomes due some time after the last."""
    peers = create_idle_peers(10)
    for index, first in enumerate(peers[:5]):
        if is_dispatched:
            for peer in peers:
                peer.record_dispatch()
        else:
            monkeypatch.setattr(clock, "now", lambda index=index: 1000.0 + index)
        assert announce(peers, first, None) == [peers[index + 1]]


def test_steady_stream_of_delayed_jobs_is_not_a_burst():
    peers = create_idle_peers(10)
    for _ in range(5):
        [first] = get_first(peers)
        assert len(announce(peers, first, None)) == 1
        announce(peers, first, 0)


@pytest.mark.parametrize("seed", range(5))
def test_best_peer_reacts_whatever_announcements_it_has_missed(seed):
    generator, peers, loads = random.Random(seed), [], {}
    for _ in range(300):
        if len(peers) < 2 or generator.random() < 0.03:
            peers.append(PeerRanking())
        sender, load = generator.choice(peers), generator.choice([None, 0, 1, 2])
        announce(peers, sender, load)
        loads.pop(sender, None)
        if load is not None:
            loads[sender] = load
        if loads:
            assert min(reversed(loads), key=loads.get).is_first


@pytest.mark.parametrize(
    ("one", "other", "are_peers"),
    [
        ({"queues": "a,b"}, {"queues": "b,a", "threads": 9}, True),
        ({"queues": "a,*"}, {"queues": "*"}, True),
        ({"exclude": "a,b"}, {"exclude": "b,a"}, True),
        ({"queues": "a,b"}, {"queues": "a"}, False),
        ({"queues": "a"}, {"exclude": "a"}, False),
        ({"exclude": "a"}, {}, False),
        ({"suspects": "only"}, {}, False),
    ],
)
def test_peers_are_processes_that_claim_the_same_jobs(one, other, are_peers):
    groups = {get_peer_group(options(**changes)) for changes in (one, other)}
    assert (len(groups) == 1) is are_peers
