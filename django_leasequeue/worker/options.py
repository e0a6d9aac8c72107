"""The options of a worker, from its command line to each of its child processes.

A child imports this file even if Django can't be set up, so it imports no models.
"""

import json
from dataclasses import asdict, dataclass, fields

from django_leasequeue.conf.settings import MOST
from django_leasequeue.jobs.queues import QueueSelection

# What a process does about solo jobs, each of which was running when a worker was lost: leave
# them to another, run only them, or run one between others whenever nothing else runs.
SOLO_CHOICES = ("leave", "only", "between")
# Jobs of one claim, which holds their rows locked for as long as it takes.
LARGEST_CLAIM = 1000
_LIMITS = ("stop_after", "max_jobs", "max_memory")


class WrongOption(ValueError):
    """An option makes no sense. `problem` is the rest of a sentence that begins with `name`."""

    def __init__(self, name: str, problem: str) -> None:
        self.name, self.problem = name, problem
        super().__init__(f"{name} {problem}")


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """The options that a worker or a child runs with.

    Raises WrongOption for one that makes no sense, ValueError for queues that don't.
    """

    # Comma-separated names, as for QueueSelection.parse.
    queues: str
    exclude: str
    # The database's alias.
    database: str
    processes: int
    # Jobs at once in each process: in threads, and beside them those of `async def` tasks.
    threads: int
    async_tasks: int
    # Seconds that running jobs have left after a stop was asked for.
    shutdown_timeout: float
    # Whether to end once nothing is due.
    drain: bool = False
    # How many jobs to start before the end; None for no end. In a child: its own share.
    stop_after: int | None = None
    # After how many jobs, and with how many MiB of memory, a child is replaced by a fresh one;
    # None for never. In a child, `max_jobs` is its own number.
    max_jobs: int | None = None
    max_memory: int | None = None
    # What to do about solo jobs: see SOLO_CHOICES. The name stays, as that of the report in
    # messages.py: a supervisor may start a child of a newer release.
    suspects: str = "leave"
    # The id of the one job to run, whatever its queue; None for those of the queues.
    job: int | None = None
    # Whether to start anew when the code changes.
    reload: bool = False
    verbosity: int = 1

    def __post_init__(self) -> None:
        for name in ("processes", "threads", "async_tasks", *_LIMITS):
            number = getattr(self, name)
            if number is not None and number < 1:
                raise WrongOption(name, f"must be at least 1, not {number}.")
            most = MOST.get(name.upper())
            if number is not None and most is not None and number > most:
                raise WrongOption(name, f"must be at most {most:,}, not {number:,}.")
        if not self.shutdown_timeout >= 0:
            raise WrongOption(
                "shutdown_timeout",
                f"must be 0 or more seconds, not {self.shutdown_timeout:g}.",
            )
        if self.suspects not in SOLO_CHOICES:
            raise WrongOption("suspects", f"must be one of {SOLO_CHOICES}.")
        for name in ("queues", "exclude"):
            text = getattr(self, name)
            try:
                text.encode()
            except UnicodeEncodeError:
                raise WrongOption(name, f"is not valid UTF-8: {text!r}.") from None
        QueueSelection.parse(self.queues, self.exclude)

    @property
    def selection(self) -> QueueSelection:
        """The queues to take jobs from."""
        return QueueSelection.parse(self.queues, self.exclude)

    @property
    def most_held(self) -> int:
        """How many jobs a process may hold, from their claim until their outcome is stored."""
        return self.threads + self.async_tasks + 4 * LARGEST_CLAIM

    def to_json(self) -> str:
        """Return the options as text, for a child's environment."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "WorkerOptions":
        """Return the options that `to_json` wrote."""
        known = {field.name for field in fields(cls)}
        return cls(
            **{key: value for key, value in json.loads(text).items() if key in known}
        )
