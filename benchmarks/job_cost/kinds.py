"""The kinds of job. Each job but an empty one updates a row."""

from typing import NamedTuple


class Kind(NamedTuple):
    """The size of a backlog, its task in benchmarks/tasks.py, and the options of `runjobs`."""

    size: int
    task: str = "real"
    worker_options: tuple[str, ...] = ()
    runs_per_job: int = 1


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
}
