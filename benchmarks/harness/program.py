"""The common options and the entry point of the benchmarks."""

import argparse
import random
import sys
from collections.abc import Callable
from typing import Any, NoReturn

from benchmarks.harness.database import DATABASE_KINDS
from tests.support.databases.server_programs import ServerMissing
from tests.support.databases.servers import ServerFailed, stop_on_signals

RANDOM_SEED = random.randrange(10**6)
_COMMON_OPTIONS: dict[str, dict[str, Any]] = {
    "db": {"choices": DATABASE_KINDS, "help": "database (%(default)s)"},
    "n": {"type": int, "help": "number of jobs (%(default)s)"},
    "seconds": {"type": float, "help": "time limit of each run (%(default)s)"},
    "turns": {"type": int, "help": "repetitions of each measure (%(default)s)"},
    "only": {"help": "only measures whose name matches this regex"},
    "seed": {"type": int, "help": "repeat the random choices of an earlier run"},
    "beside": {"help": "a commit or checkout whose package every second worker runs"},
}


def create_parser(
    name: str, description: str | None, **defaults: Any
) -> argparse.ArgumentParser:
    """Return a parser for `python -m benchmarks.NAME`, with the common options in `defaults`."""
    parser = argparse.ArgumentParser(
        prog=f"python -m benchmarks.{name}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    for option, default in defaults.items():
        parser.add_argument(f"--{option}", default=default, **_COMMON_OPTIONS[option])
    return parser


def run_program(main: Callable[[], int | None]) -> NoReturn:
    """Exit with the code that `main` returns, or with the reason why a server didn't start.

    SIGTERM and SIGHUP raise SystemExit, so that `main` stops its servers and workers.
    """
    stop_on_signals()
    try:
        sys.exit(main())
    except (ServerMissing, ServerFailed) as error:
        sys.exit(str(error))
