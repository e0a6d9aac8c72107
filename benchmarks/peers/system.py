"""Describes how to set up a queue system, enqueue its jobs and start its workers."""

import importlib
import json
import os
import shutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from importlib import metadata
from typing import Any, Protocol

from benchmarks.peers.workloads import Workload

PACKAGE = "benchmarks.peers.systems"
# This is the name of both the executable and the Debian package.
REDIS_PROGRAM = "redis-server"
SYSTEM_NAMES = (
    "leasequeue",
    "pgqueuer",
    "oban",
    "procrastinate",
    "dbos",
    "celery",
    "celery_bridge",
    "celery_bridge_prefetch",
    "dj_queue",
    "django_tasks_db",
)


class Client(Protocol):
    """Enqueues jobs from one process. It is opened once, before timing starts."""

    def setup(self) -> None:
        """Create the tables, for a system without Django migrations."""

    def open(self) -> None:
        """Connect to the queue."""

    def enqueue_one(self, number: int) -> Any:
        """Enqueue one job through the system's main API and commit."""

    def enqueue_many(self, numbers: Iterable[int]) -> Any:
        """Enqueue several jobs, through the bulk API if the system has one."""

    def enqueue_workload(self, workload: Workload, count: int) -> None:
        """Enqueue `count` jobs that each insert a row, if the system has `worker_for`."""


@dataclass(frozen=True)
class WorkerCommand:
    """How to start workers: run `python -m` with the `module` arguments, `count` times."""

    module: list[str]
    count: int = 1
    variables: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class System:
    """A queue system to benchmark.

    - `packages`: the distributions whose versions are reported.
    - `tables`: the tables to truncate between measurements.
    - `unfinished_sql`: a query that returns a row while any job is unfinished.
    - `configs`: maps a name to a function that returns the WorkerCommand for a number
      of processes. The first is the configuration from the system's documentation.
    - `pick_up_config`: the configuration whose latency is measured.
    - `real_jobs_config`: the configuration for jobs that use the ORM, if the system
      supports them.
    - `settings`: overrides of the Django settings, or None if the system doesn't use
      Django.
    - `processes`: the number of processes in one worker.
    - `scale`: multiplies the number of jobs, for a system that would finish too
      quickly.
    - `has_bulk_api`: whether the system can enqueue many jobs in one call.
    - `uses_redis`: whether the system stores its jobs in Redis.
    - `worker_for`: returns the fastest worker for a workload with limits or a chain,
      or None if the system can't do that work.
    """

    packages: tuple[str, ...]
    tables: tuple[str, ...]
    unfinished_sql: str
    client: Callable[[], Client]
    configs: dict[str, Callable[[int], WorkerCommand]]
    pick_up_config: str
    real_jobs_config: str = ""
    settings: dict[str, Any] | None = None
    processes: int = 1
    scale: int = 1
    has_bulk_api: bool = True
    uses_redis: bool = False
    worker_for: Callable[[Workload], WorkerCommand | None] = lambda workload: None

    def missing_install_commands(self) -> list[str]:
        """Return the shell commands that install the system's missing dependencies."""
        packages = [name for name in self.packages if version(name) is None]
        commands = [f"pip install {' '.join(packages)}"] if packages else []
        if self.uses_redis and not shutil.which(REDIS_PROGRAM):
            commands.append(f"apt-get install {REDIS_PROGRAM}")
        return commands


def load_system(name: str) -> System:
    """Import and return the System with this name."""
    return importlib.import_module(f"{PACKAGE}.{name}").SYSTEM


def version(package: str) -> str | None:
    """Return the version of a distribution, or None if it isn't installed."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def one_per_process(*module: str, **variables: str) -> Callable[[int], WorkerCommand]:
    """Return a config function that runs the module once for each requested process."""
    return lambda count: WorkerCommand(list(module), count, variables)


def database_url() -> str:
    """Return the libpq URL of the system's database."""
    db_settings = json.loads(os.environ["BENCHMARK_DATABASE"])
    netloc = f"{db_settings['USER']}@{db_settings['HOST']}:{db_settings['PORT']}"
    return f"postgresql://{netloc}/{db_settings['NAME']}"
