"""What the six actions of people on jobs share: the loop over batches, and what is told of each.

`manage.py jobs` and the admin offer them. The rows are written in `cancel`, `retry` (which also
makes delayed jobs due), `change`, `lease` (forced release) and `remove`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Set
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from django.db.models import QuerySet
from django.utils.translation import gettext_noop

from django_leasequeue import db
from django_leasequeue.states import TRANSITIONS

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Jobs in one transaction, which is to be short.
ROWS = 500
# Seconds for which one such transaction is repeated through passing trouble.
RERUN_FOR = 10.0
Result = TypeVar("Result", bound=tuple[set[int] | dict[int, Any], ...])


def batches(ids: Iterable[int]) -> Iterator[list[int]]:
    """Yield the ids in ascending order, as many at a time as one transaction changes."""
    return batches_in_order(sorted(ids))


def batches_in_order(ids: list[int]) -> Iterator[list[int]]:
    """Yield the ids in their given order, as many at a time as one transaction changes."""
    for start in range(0, len(ids), ROWS):
        yield ids[start : start + ROWS]


def in_batches(
    done: Result,
    change: Callable[[QuerySet[Job], list[int]], Result],
    rows: QuerySet[Job],
    ids: Iterable[int],
) -> Result:
    """Call `change(rows, some)` for each batch, add what it returns to `done`, and return that.

    A call is repeated through passing trouble, so it has to be one transaction.
    """
    for some in batches(ids):
        add(done, db.retry_transient(rows.db, RERUN_FOR, change, rows, some))
    return done


def add(done: Result, part: Result) -> None:
    """Add the ids of each field of one result to another."""
    for ids, more in zip(done, part, strict=True):
        ids.update(more)  # type: ignore[arg-type]


class Told(NamedTuple):
    """How people are told of the jobs to which one thing happened.

    `words`: of `manage.py jobs`. `log`: what the admin's log says of each; "" if the jobs were not
    changed. `key`: in `--json`, where it is not the name of the field.
    """

    words: str
    log: str = ""
    key: str = ""

    @property
    def changed(self) -> bool:
        """Whether the action has changed the jobs."""
        return bool(self.log)


class Action(NamedTuple):
    """One of the six actions.

    `label`: its name, which the admin translates. `method`: of `Job.objects`. `told`: by the fields
    of what that returns.
    """

    label: str
    method: str
    told: dict[str, Told]

    @property
    def legal(self) -> Set[str]:
        """The statuses of the jobs that it may change."""
        return TRANSITIONS[self.method][0]


_LOCKED = "another transaction has locked them or their dedup id; try again"
_OTHERS = {
    "busy": Told(_LOCKED, key="locked"),
    "gone": Told("they do not exist or do not match the filters"),
}

CANCEL = Action(
    gettext_noop("Cancel"),
    "cancel",
    {
        "cancelled": Told("Cancelled", "Cancelled."),
        "requested": Told("Running, and asked to stop", "Asked to stop."),
        "unchanged": Told("they had already finished", key="ended"),
        **_OTHERS,
    },
)
RETRY = Action(
    gettext_noop("Run again"),
    "retry",
    {
        "retried": Told("Requeued", "Requeued."),
        "conflicts": Told(
            "another job now holds their dedup id or that of a predecessor"
        ),
        "unfinished": Told("they are pending or running"),
        **_OTHERS,
        "busy": Told(
            "another transaction has locked them, their dedup id or a predecessor; try again",
            key="locked",
        ),
    },
)
RUN_NOW = Action(
    gettext_noop("Run now"),
    "run_now",
    {
        "made_due": Told("Due now", "Rescheduled to run immediately."),
        "unchanged": Told("they were already due"),
        "not_waiting": Told("they are running or finished"),
        **_OTHERS,
    },
)
CHANGE = Action(
    gettext_noop("Change"),
    "change",
    {
        "changed": Told("Changed", "Changed."),
        "unchanged": Told("they already had these values"),
        "conflicts": Told("another job holds their dedup id in the new queue"),
        "not_waiting": Told("they are running or finished"),
        **_OTHERS,
    },
)
# Without `claimed_since`: the command names no runs, and the admin logs nothing of such jobs.
RELEASE = Action(
    gettext_noop("Release"),
    "force_release",
    {
        "released": Told(
            "Released from their workers and requeued", "Released from its worker."
        ),
        "cancelled": Told("Cancelled", "Released from its worker and cancelled."),
        "not_running": Told("they were not running"),
        **_OTHERS,
    },
)
DELETE = Action(
    gettext_noop("Delete"),
    "remove",
    {
        "removed": Told("Deleted", "Deleted."),
        "running": Told("they are running"),
        "in_window": Told("their dedup windows are open"),
        **_OTHERS,
        "busy": Told(
            "they are locked, or are still referenced by followers or other models; try again",
            key="kept",
        ),
    },
)
