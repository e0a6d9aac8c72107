"""The optimizations, each with the workload that it exists for."""

from functools import partial
from typing import NamedTuple

from benchmarks.optimizations import workloads

_CACHE_HANDLERS = "worker.connections.cache_clients._HANDLERS"
_DISPATCH_MANY = partial(workloads.throughput, measure="dispatch many")


class Optimization(NamedTuple):
    database: str
    workload: workloads.Workload
    #: The functions and lists that turn the optimization off if they are empty; see apps.py.
    switches: list[str]


OPTIMIZATIONS = {
    "prepared statements": Optimization(
        "postgres",
        partial(workloads.throughput, measure="real jobs", prefetch=False),
        ["db.enable_prepared_statements"],
    ),
    "JSON encoder": Optimization(
        "sqlite", _DISPATCH_MANY, ["tasks.values.serialization.try_dump_flat"]
    ),
    "series insert": Optimization(
        "sqlite", _DISPATCH_MANY, ["managers.can_dispatch_as_series"]
    ),
    # Without a series, there is no series insert either.
    "series validation and insert": Optimization(
        "sqlite", _DISPATCH_MANY, ["tasks.series._can_repeat"]
    ),
    "cache clients": Optimization(
        "postgres", partial(workloads.cached_jobs, task="cached"), [_CACHE_HANDLERS]
    ),
    "async cache clients": Optimization(
        "postgres",
        partial(workloads.cached_jobs, task="async_cached"),
        [_CACHE_HANDLERS],
    ),
    "lane tracker": Optimization(
        "postgres",
        partial(workloads.old_snapshot, scale=100),
        ["db.queries.claims.can_track_changes"],
    ),
    "deadline tracker": Optimization(
        "postgres",
        partial(workloads.old_snapshot, scale=500, processes=4),
        ["db.can_track_changes"],
    ),
    "slow lock detector": Optimization(
        "mariadb",
        partial(workloads.old_snapshot, scale=100),
        ["db.snapshots.slow_locks.SlowLockDetector.record_read"],
    ),
    "peer ranking": Optimization(
        "postgres",
        partial(workloads.steady_jobs, processes=8),
        [
            "worker.wakeups.idle.NotificationSleep._announce_load_if_due",
            "worker.wakeups.idle.NotificationSleep._report_changed_load",
        ],
    ),
    "change detection": Optimization(
        "mariadb",
        workloads.steady_jobs,
        ["db.notify.DatabaseWriteDetector.read_change_marker"],
    ),
    # Processes count their peers every ten seconds.
    "taking turns": Optimization(
        "mariadb",
        partial(workloads.steady_jobs, processes=8, settling_seconds=11),
        ["worker.wakeups.idle_watch.ChangeDetectingSleep._count_peers"],
    ),
    "preloading": Optimization(
        "postgres",
        workloads.large_project,
        ["management.commands.runjobs._should_preload"],
    ),
}
