"""Queues: which a worker takes jobs from, in what order; pause and resume; which are known."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db.models import Model, QuerySet

from django_leasequeue import db
from django_leasequeue.conf import conf, raw_queues
from django_leasequeue.storable_text import clean_text
from django_leasequeue.tasks import registry
from django_leasequeue.validation import check_queue

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Queue

ALL = "*"
# Seconds for which a pause or a resume is repeated through passing trouble.
RERUN_FOR = 10.0


@dataclass(frozen=True, slots=True)
class QueueSelection:
    """The queues of a worker, in strict order; `*` stands for every queue that is not named.

    `queues`: names, at most one of them `*`. `exclude`: names never taken.
    """

    queues: tuple[str, ...] = (ALL,)
    exclude: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        if not self.queues:
            raise ValueError("Specify at least one queue, or '*' for every queue.")
        if len(set(self.queues)) != len(self.queues):
            raise ValueError(f"A queue is listed twice in {', '.join(self.queues)}.")
        if ALL in self.exclude:
            raise ValueError("Excluding '*' would leave no queue.")
        both = self.exclude.intersection(self.queues)
        if both:
            raise ValueError(
                f"These queues are both selected and excluded: {', '.join(sorted(both))}."
            )

    @classmethod
    def parse(cls, queues: str = ALL, exclude: str = "") -> QueueSelection:
        """Return the selection for comma-separated names, as the command line gives them."""
        return cls(_names(queues), frozenset(_names(exclude)))

    @property
    def accepts_all(self) -> bool:
        """Whether queues that are not named are taken too."""
        return ALL in self.queues

    @property
    def named(self) -> tuple[str, ...]:
        """The queues taken by name, in order."""
        return tuple(name for name in self.queues if name != ALL)

    def rank(self, queue: str) -> int | None:
        """Return the place of a queue in the order, smallest first; None if not taken."""
        if queue in self.exclude:
            return None
        if queue in self.queues:
            return self.queues.index(queue)
        return self.queues.index(ALL) if self.accepts_all else None


def accepts(queues: Any, exclude: Any, queue: str) -> bool:
    """Whether a worker whose row has these queues takes this one; yes if they can't be read."""
    try:
        return QueueSelection(tuple(queues), frozenset(exclude)).rank(queue) is not None
    except (TypeError, ValueError):
        return True


def shortest_lease(selection: QueueSelection) -> float:
    """Return the shortest lease that a job of these queues may have, in seconds."""
    own = raw_queues() if selection.accepts_all else ()
    # A queue without settings of its own has the project's lease, as "" has.
    return min(
        conf.lease(queue) for queue in {"", *selection.named, *own} - selection.exclude
    )


def _names(text: str) -> tuple[str, ...]:
    return tuple(name for name in (part.strip() for part in text.split(",")) if name)


def pause(rows: QuerySet[Queue], name: str, by: str, reason: str) -> bool:
    """Pause the queue, so that claims take no job of it; return False if it was paused before.

    Of two calls at the same time, one returns True. Raises ValueError for a wrong name.
    """
    name = check_queue(name)
    paused = {
        "paused_at": db.DatabaseNow(),
        "paused_by": fitting(rows, "paused_by", _checked_text("by", by)),
        "reason": fitting(rows, "reason", _checked_text("reason", reason)),
    }
    running = rows.filter(name=name, paused_at__isnull=True)
    if _written(running, paused):
        return True
    # It is paused already, or has no row yet. Another process may make the row at the same
    # time: the update finds it and decides.
    make = partial(rows.bulk_create, [rows.model(name=name)], ignore_conflicts=True)
    db.retry_transient(rows.db, RERUN_FOR, make)
    return _written(running, paused)


def resume(rows: QuerySet[Queue], name: str, by: str, jobs: str) -> bool:
    """End the pause and wake workers; return False if there was none. `jobs`: the jobs' table."""
    name = check_queue(name)
    resumed = {
        "paused_at": None,
        "resumed_at": db.DatabaseNow(),
        "resumed_by": fitting(rows, "resumed_by", _checked_text("by", by)),
    }
    changed = _written(rows.filter(name=name, paused_at__isnull=False), resumed)
    if changed:
        db.notify_workers(rows.db, jobs)
    return changed


def _written(rows: QuerySet[Queue], values: dict[str, Any]) -> bool:
    return db.retry_transient(rows.db, RERUN_FOR, rows.update, **values) == 1


def _checked_text(argument: str, text: object) -> str:
    if isinstance(text, str):
        return text
    such = ", such as user.get_username()" if argument == "by" else ""
    raise TypeError(f"{argument} must be a str{such}, not {type(text).__name__}.")


def fitting(rows: QuerySet[Model], column: str, text: str) -> str:
    """Return a text as this column of the rows can hold it."""
    max_length = db.get_field(rows.model, column).max_length
    return clean_text(text, max_length or len(text))


def declared_queues() -> set[str]:
    """Return the queues that a setting or an imported task names."""
    return set(_queues_of_tasks()) | raw_queues().keys()


def unknown_queues(names: Iterable[str], jobs: QuerySet[Job]) -> list[str]:
    """Return the names that no task, no setting and no job has: likely misspelt.

    The tasks have to be imported. Raises the database's errors.
    """
    known = declared_queues()
    return [
        name
        for name in names
        if name not in known and not jobs.filter(queue=name).exists()
    ]


def unknown_queue_message(name: str) -> str:
    """Return the warning for a queue that is unknown."""
    return (
        f"No task, setting or job uses the queue {name!r}. Check the spelling. The tasks declare "
        f"these queues: {tasks_own()}."
    )


def tasks_own() -> str:
    """Return the queues that tasks name, in one line for people."""
    return ", ".join(map(repr, _queues_of_tasks()))


def _queues_of_tasks() -> list[str]:
    return sorted({registry.get(name).queue for name in registry.names()})
