"""Benchmark the admin pages: `python -m benchmarks.admin --rows 1000000 --db postgres`.

Fills the job table on a temporary server, requests each page several times, and counts
its SQL statements and the rows and index entries that they read. This is done with a
thousand jobs and again with `--rows` jobs. Prints a Markdown table. Exits with status 1
if, on the large table, a page runs too many statements, runs many more than on the
small table, or reads too many rows. Searches for text are only timed.
"""

import os
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import django

from benchmarks import database
from benchmarks.options import create_parser
from django_leasequeue import clock
from tests.support.databases import servers

SMALL_TABLE_ROWS = 1_000
# Maximum rows and index entries that a page may read, whatever the table's size. A page
# reads up to 40,000 index entries and, if they don't yield all its jobs, 50,000 rows
# twice.
MAX_ROWS_READ = 200_000
# These pages count up to 10,000 jobs for each group or queue that they list.
COUNTING_PAGES, MAX_ROWS_COUNTED = ("groups", "queues"), 400_000
MAX_STATEMENTS = 26
# A page may run this many more statements on the large table than on the small one.
# They find where a truncated list continues, and read the jobs near the start of the
# list when an index has more entries than the page reads.
MAX_EXTRA_STATEMENTS = 4
# Pages whose names begin like this read in batches, so their statements grow with the
# table until they reach a limit of rows.
BATCHED_PAGES = ("list: an error", "list: search among", "errors", "group")
MAX_BATCHED_STATEMENTS = 100
# These searches read until their time is up, so a faster machine reads more rows.
TIMED_PAGES = ("list: text search",)


class PageCost(NamedTuple):
    """The cost of one page: its SQL statements, the rows they read and its median time."""

    statements: list[str]
    rows_read: int
    has_full_scan: bool
    milliseconds: float


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark and return the exit code."""
    parser = create_parser("admin", __doc__)
    parser.add_argument("--db", choices=database.DATABASE_KINDS, default="sqlite")
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument(
        "--only", default="", help="only pages whose name contains this text"
    )
    options = parser.parse_args(arguments)
    servers.stop_on_signals()
    with database.temporary_database_and_server(options.db) as (db_settings, _):
        settings = {"DJANGO_SETTINGS_MODULE": "benchmarks.admin.settings"}
        os.environ.update(database.environment(db_settings, **settings))
        django.setup()
        return _run(options)


def _run(options) -> int:
    from django.core.management import call_command

    from benchmarks.admin import table
    from django_leasequeue.models import Job

    call_command("migrate", verbosity=0)
    costs: dict[str, list[PageCost]] = {}
    for rows in (SMALL_TABLE_ROWS, options.rows):
        Job.objects.all().delete()
        began = clock.now()
        table.populate(rows)
        print(f"{rows} rows in {clock.now() - began:.0f} s", file=sys.stderr)
        for name, cost in _measure_pages(options):
            costs.setdefault(name, []).append(cost)
            print(f"{name}: {cost[1:]}, {len(cost[0])}", file=sys.stderr)
    return _report_results(options, costs)


def _measure_pages(options):
    from django.contrib.auth import get_user_model
    from django.test import Client

    from benchmarks.admin.pages import get_page_urls

    client = Client()
    user = get_user_model()
    client.force_login(
        user.objects.filter(username="ann").first()
        or user.objects.create_superuser("ann", password=None)
    )
    for name, url in get_page_urls().items():
        if options.only in name:
            yield (
                name,
                _measure_page(lambda url=url: _get_page(client, url), options.turns),
            )


def _get_page(client, url: str) -> None:
    response = client.get(url)
    if response.status_code != 200:
        raise RuntimeError(f"{url} returned status {response.status_code}.")


def _measure_page(request_page: Callable[[], Any], turns: int) -> PageCost:
    from tests.support.query_plans import capture_query_plans

    request_page()
    times = []
    for _ in range(turns):
        began = time.perf_counter()
        request_page()
        times.append((time.perf_counter() - began) * 1000)
    with capture_query_plans("default") as statements:
        request_page()
    return PageCost(
        [statement.sql for statement in statements],
        sum(statement.rows_read for statement in statements),
        any(statement.has_full_scan for statement in statements),
        statistics.median(times),
    )


def _report_results(options, costs: dict[str, list[PageCost]]) -> int:
    """Print the results table and any exceeded limits, and return the exit code."""
    problems = []
    print(
        f"| page | statements | rows read | ms, {SMALL_TABLE_ROWS:,} jobs | "
        f"ms, {options.rows:,} | ratio |"
    )
    print("|---|---|---|---|---|---|")
    for name, (small, large) in costs.items():
        ratio = large.milliseconds / small.milliseconds
        print(
            f"| {name} | {len(large.statements)} | {large.rows_read:,} | "
            f"{small.milliseconds:.0f} | {large.milliseconds:.0f} | {ratio:.1f} |"
        )
        if name.startswith(TIMED_PAGES):
            continue
        limit = min(MAX_STATEMENTS, len(small.statements) + MAX_EXTRA_STATEMENTS)
        if name.startswith(BATCHED_PAGES):
            limit = MAX_BATCHED_STATEMENTS
        if len(large.statements) > limit:
            problems.append(
                f"{name}: {len(large.statements)} statements, {len(small.statements)} on the "
                "small table"
            )
        is_counting = name.startswith(COUNTING_PAGES)
        if large.rows_read > (MAX_ROWS_COUNTED if is_counting else MAX_ROWS_READ):
            problems.append(f"{name}: {large.rows_read} rows and index entries read")
        if (
            large.has_full_scan
            and options.db == "postgres"
            and options.rows > 10 * SMALL_TABLE_ROWS
        ):
            problems.append(f"{name}: full table scan")
    for line in problems:
        print(line, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
