"""The kinds of job. Each job that runs, except an empty one, updates a row."""

from typing import NamedTuple


class Kind(NamedTuple):
    """The size of a backlog, its task in benchmarks/tasks.py, and the options of `runjobs`."""

    size: int
    task: str = "real"
    worker_options: tuple[str, ...] = ()
    runs_per_job: int = 1
    # The jobs belong to this many customers in turn. Each has its own value of these options.
    customers: int = 1
    own_options: tuple[str, ...] = ()
    # Whether the customers have used up their rates, so that all jobs must wait.
    is_throttled: bool = False


_LIMITS_AND_SHARE = ("rate", "concurrency", "share")
KINDS = {
    "single": Kind(1000, worker_options=("--threads=1", "--no-prefetch")),
    "real": Kind(3000),
    "empty": Kind(20_000, "noop"),
    "atomic": Kind(1500, "atomic_real"),
    "key": Kind(700),
    "rate": Kind(1500),
    "chain": Kind(700),
    # The worker must not finish the remaining steps after the time limit.
    "step": Kind(2000, "real_in_steps", ("--shutdown-timeout=0",)),
    "loop": Kind(500, "real_in_loop"),
    "sleep": Kind(200, "real_after_sleep", runs_per_job=2),
    "queues": Kind(3000, customers=500, own_options=("queue",)),
    "priorities": Kind(3000, customers=200, own_options=("priority",)),
    "shares": Kind(3000, customers=500, own_options=("share",)),
    "rates": Kind(3000, customers=500, own_options=("rate",)),
    "customers": Kind(3000, customers=500, own_options=_LIMITS_AND_SHARE),
    "burst": Kind(6000, own_options=("rate",), is_throttled=True),
    "burst_rates": Kind(6000, customers=500, own_options=("rate",), is_throttled=True),
    "burst_customers": Kind(
        6000, customers=500, own_options=_LIMITS_AND_SHARE, is_throttled=True
    ),
}
