"""Divide the cases of the tests marked `spread` among the database servers."""

import zlib
from collections import defaultdict

SERVERS = ["postgres", "mysql", "mariadb"]


def get_cases_of_other_servers(items, server):
    """Yield the cases that the full tier doesn't run on this server.

    Each test runs on every server, and each of its cases on at least one.
    """
    cases_by_test = defaultdict(list)
    for item in sorted(items, key=lambda item: item.nodeid):
        marks = {mark.name for mark in item.iter_markers()}
        if marks >= {"server", "spread"} and "slow" not in marks:
            cases_by_test[item.nodeid.partition("[")[0]].append(item)
    for test, cases in cases_by_test.items():
        parts = min(len(cases), len(SERVERS))
        # Vary the offset, so that a parameter that several tests share reaches more servers.
        part = (SERVERS.index(server) + zlib.crc32(test.encode())) % parts
        yield from (case for index, case in enumerate(cases) if index % parts != part)
