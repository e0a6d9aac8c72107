"""Selects the queue systems of a comparison, and starts their servers."""

import argparse
import contextlib
import sys
from collections.abc import Callable, Sequence
from typing import Any

from benchmarks.harness.database import temporary_database
from benchmarks.peers.redis import running_redis
from benchmarks.peers.system import load_system


def add_systems_option(parser: argparse.ArgumentParser, names: Sequence[str]) -> None:
    """Add the --systems option, which selects all `names` by default."""
    parser.add_argument(
        "--systems",
        type=lambda text: text.split(","),
        default=names,
        help=f"a subset of {','.join(names)}",
    )


def compare(run: Callable[..., Any], options) -> Any:
    """Start the servers and return run(DATABASES entry, Redis, installed systems, options)."""
    names = []
    for name in options.systems:
        if missing := load_system(name).missing_install_commands():
            print(f"{name} is skipped: {', '.join(missing)}", file=sys.stderr)
        else:
            names.append(name)
    on_redis = any(load_system(name).uses_redis for name in names)
    store = running_redis() if on_redis else contextlib.nullcontext()
    with temporary_database("postgres") as db_settings, store as redis:
        return run(db_settings, redis, names, options)
