"""The options of a worker, which are passed from its command line to each child process.

A child imports this module even if Django can't be set up, so it must not import
models.
"""

import json
from dataclasses import asdict, dataclass, fields

from django_leasequeue.conf.settings import MAX_WORKER_SIZES
from django_leasequeue.jobs.queues import QueueSelection

# How a process handles solo jobs, which were running when a worker was lost and must
# now run alone. "leave" leaves them to another process, "only" runs nothing else, and
# "between" runs one whenever no other job is running.
SOLO_CHOICES = ("leave", "only", "between")
# Maximum number of jobs per claim. A claim keeps their rows locked until it commits.
MAX_CLAIM_SIZE = 1000
_OPTIONAL_LIMIT_FIELDS = ("stop_after", "max_jobs", "max_memory")


class InvalidOption(ValueError):
    """A worker option has an invalid value. The message is `name` followed by `problem`."""

    def __init__(self, name: str, problem: str) -> None:
        self.name, self.problem = name, problem
        super().__init__(f"{name} {problem}")


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """The options of a worker or of one of its child processes.

    Raises InvalidOption for an invalid value, and ValueError for an invalid queue
    selection.
    """

    # Comma-separated queue names, in the format of QueueSelection.parse().
    queues: str
    exclude: str
    # The alias of the job database.
    database: str
    processes: int
    # The number of concurrent jobs per process: sync tasks in threads, plus `async def` tasks.
    threads: int
    async_tasks: int
    # Seconds that running jobs get to finish after a shutdown is requested.
    shutdown_timeout: float
    # Whether to exit once no job is due.
    drain: bool = False
    # Exit after starting this many jobs; None means no limit. A child gets its share of the total.
    stop_after: int | None = None
    # A child process is replaced after this many jobs, or when it uses this many MiB of
    # memory. None means no limit. Each child is passed its own value of `max_jobs`.
    max_jobs: int | None = None
    max_memory: int | None = None
    # How to handle solo jobs: see SOLO_CHOICES. Don't rename this field or the matching
    # message in messages.py, since a supervisor may start a child of a newer release.
    suspects: str = "leave"
    # The id of a single job to run regardless of its queue, or None to serve the queues.
    job: int | None = None
    # Whether to restart when the code changes.
    reload: bool = False
    verbosity: int = 1

    def __post_init__(self) -> None:
        for name in ("processes", "threads", "async_tasks", *_OPTIONAL_LIMIT_FIELDS):
            number = getattr(self, name)
            if number is not None and number < 1:
                raise InvalidOption(name, f"must be at least 1, not {number}.")
            maximum = MAX_WORKER_SIZES.get(name.upper())
            if number is not None and maximum is not None and number > maximum:
                raise InvalidOption(
                    name, f"must be at most {maximum:,}, not {number:,}."
                )
        if not self.shutdown_timeout >= 0:
            raise InvalidOption(
                "shutdown_timeout",
                f"must be 0 or more seconds, not {self.shutdown_timeout:g}.",
            )
        if self.suspects not in SOLO_CHOICES:
            raise InvalidOption("suspects", f"must be one of {SOLO_CHOICES}.")
        for name in ("queues", "exclude"):
            text = getattr(self, name)
            try:
                text.encode()
            except UnicodeEncodeError:
                raise InvalidOption(name, f"is not valid UTF-8: {text!r}.") from None
        QueueSelection.parse(self.queues, self.exclude)

    @property
    def selection(self) -> QueueSelection:
        """The queues to take jobs from."""
        return QueueSelection.parse(self.queues, self.exclude)

    @property
    def max_held_jobs(self) -> int:
        """The maximum number of jobs that a process may have claimed but not yet stored."""
        return self.threads + self.async_tasks + 4 * MAX_CLAIM_SIZE

    def to_json(self) -> str:
        """Serialize the options, to pass them to a child in an environment variable."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "WorkerOptions":
        """Deserialize the output of to_json(), ignoring unknown fields."""
        field_names = {field.name for field in fields(cls)}
        return cls(
            **{
                key: value
                for key, value in json.loads(text).items()
                if key in field_names
            }
        )
