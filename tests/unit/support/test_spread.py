"""How the full tier divides a test's cases among the servers."""

from types import SimpleNamespace

import pytest

from tests.support.spread import SERVERS, get_cases_of_other_servers


def make_cases(count, *marks, name="test_it"):
    markers = [getattr(pytest.mark, mark).mark for mark in marks]
    return [
        SimpleNamespace(nodeid=f"{name}[{number}]", iter_markers=lambda: markers)
        for number in range(count)
    ]


def get_selected_ids(cases, server):
    others = {case.nodeid for case in get_cases_of_other_servers(cases, server)}
    return {case.nodeid for case in cases} - others


@pytest.mark.parametrize("count", [1, 2, 3, 7])
def test_each_case_and_each_server_is_used(count):
    cases = make_cases(count, "server", "spread")
    selections = [get_selected_ids(cases, server) for server in SERVERS]
    assert all(selections)
    assert set().union(*selections) == {case.nodeid for case in cases}
    assert sum(map(len, selections)) == max(count, len(SERVERS))
    assert selections == [get_selected_ids(cases[::-1], server) for server in SERVERS]


@pytest.mark.parametrize("server", SERVERS)
def test_slow_cases_and_other_tests_take_no_turn(server):
    cases = [
        *make_cases(1, "server", "spread"),
        *make_cases(5, "server", "spread", "slow", name="test_it[slow]"),
        *make_cases(5, "server", name="test_other"),
    ]
    assert list(get_cases_of_other_servers(cases, server)) == []
