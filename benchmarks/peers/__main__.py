"""`python -m benchmarks.peers`: this queue beside others, on one PostgreSQL server.

requirements.txt beside this file says what to install, into an environment of its own; Celery
also needs redis-server. Systems that are not installed are left out, and told. Measures take
turns over the systems, so that what else the machine does meets all of them alike; compare only
within one run. Every job ran once, or the run fails.

real        jobs that update a row by Django's ORM, run by one worker of each system
            that works in a Django project, with Django's default settings (CONN_MAX_AGE 0)
real, kept  the same with connections that stay open (CONN_MAX_AGE None)
one, many   dispatches by one process; jobs do nothing from here on
drain 1, 2  jobs that a worker runs, and one with twice the processes
pick-up     from the return of a dispatch to the start of its job

    python -m benchmarks.peers --only real --n 1000
    python -m benchmarks.peers --only real --systems leasequeue,celery,django_tasks_db
"""

import argparse
import contextlib
import json
import os
import platform
import re
import sys
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks.database import database
from benchmarks.options import parser_of
from benchmarks.peers.redis import running_redis
from benchmarks.peers.system import NAMES, load
from tests.support.databases.server_programs import ServerMissing
from tests.support.databases.servers import ServerFailed, stop_on_signals


def main(arguments: list[str]) -> int:
    """Measure, print the table."""
    options = parse(arguments)
    stop_on_signals()
    names = []
    for name in options.systems:
        if missing := load(name).missing():
            print(f"{name} is left out: {', '.join(missing)}", file=sys.stderr)
        else:
            names.append(name)
    on_redis = any(load(name).on_redis for name in names)
    store = running_redis() if on_redis else contextlib.nullcontext()
    try:
        with database("postgres") as entry, store as redis:
            rows = measure(entry, redis, names, options)
    except (ServerMissing, ServerFailed) as error:
        sys.exit(str(error))
    if options.json:
        options.json.write_text(json.dumps(rows, indent=1))
    return 0


def measure(entry, redis, names: list[str], options) -> list[dict[str, Any]]:
    """Run all measures in turns, print the table, and return each single figure."""
    from benchmarks.peers.measures import MEASURES, Bench
    from benchmarks.peers.report import table
    from benchmarks.peers.server import Server

    server = Server(entry)
    benches = [Bench(name, load(name), server, redis) for name in names]
    wanted = [one for one in MEASURES if re.search(options.only, one)]
    rows = []
    for _, name, bench in product(range(options.turns), wanted, benches):
        for config, figures in bench.take(name, options.n):
            row = {"system": bench.name, "measure": name, "config": config}
            rows.append({**row, "load": os.getloadavg()[0], "figures": figures})
            words = ", ".join(f"{value:,.2f} {unit}" for unit, value in figures.items())
            told = f"{bench.name} {name} {config}: {words}"
            print(told, file=sys.stderr, flush=True)
    title = f"PostgreSQL {server.version()}, Python {platform.python_version()}"
    print(f"{title}, n={options.n}, {options.turns} turns\n\n{table(rows)}")
    return rows


def parse(arguments: list[str]) -> argparse.Namespace:
    """Return the options."""
    parser = parser_of("peers", __doc__)
    add = parser.add_argument
    add(
        "--systems",
        type=lambda text: text.split(","),
        default=NAMES,
        help=f"of {','.join(NAMES)}; the first is the floor",
    )
    counts = "jobs of a measure, some take a multiple; fewer than 300 may not go round"
    add("--n", type=int, default=2000, help=counts)
    add("--turns", type=int, default=1, help="how often each measure is taken (1)")
    add("--only", default="", help="measures whose name matches this")
    add("--json", type=Path, help="a file for all single figures")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
