"""Ask the project's database routers which database holds a queue.

A router opts in with a `db_for_queue(queue)` method. A hint for `db_for_write()` would
not do, because the answer of a router that ignores the hint can't be told from a
decision about the queue, and must stay overridable with `using()` and `--database`.
"""

from collections.abc import Iterable
from contextlib import suppress

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router
from django.db.transaction import TransactionManagementError

from django_leasequeue.utils.private_api.framework import get_routers
from django_leasequeue.utils.private_api.transactions import (
    is_running_commit_callbacks,
    is_test_case_atomic_block,
)


def has_queue_router() -> bool:
    """Return whether any router assigns queues to databases."""
    return any(hasattr(each, "db_for_queue") for each in get_routers())


def get_queue_database(queue: str) -> str:
    """Return the alias of the database that holds a queue.

    If no router names a database, the queue is in the usual database for jobs.
    """
    for each in get_routers():
        if hasattr(each, "db_for_queue") and (alias := each.db_for_queue(queue)):
            if alias not in connections:
                raise ImproperlyConfigured(
                    f"{type(each).__name__}.db_for_queue({queue!r}) returned {alias!r}, "
                    "which is not in DATABASES."
                )
            return str(alias)
    return router.db_for_write(apps.get_model("leasequeue", "Job"))


def get_other_database(queue: str, using: str) -> str | None:
    """Return the alias of the queue's database if a router keeps the queue outside `using`."""
    with suppress(ImproperlyConfigured):  # Check E124 reports an unknown alias.
        if has_queue_router() and (alias := get_queue_database(queue)) != using:
            return alias
    return None


def get_common_database(queues: Iterable[str], advice: str) -> str | None:
    """Return the alias of the database that holds all these queues, or None without a queue router.

    Raise ValueError, ending with `advice`, if they are in different databases.
    """
    if not has_queue_router():
        return None
    queue_by_alias = {get_queue_database(queue): queue for queue in sorted(set(queues))}
    if len(queue_by_alias) > 1:
        places = ", ".join(
            f"{queue!r} is in {alias!r}" for alias, queue in queue_by_alias.items()
        )
        raise ValueError(f"The queues are in different databases: {places}. {advice}")
    return next(iter(queue_by_alias), None)


def check_queue_database(queues: Iterable[str], using: str) -> None:
    """Raise ValueError if the routers keep any of these queues in a database other than `using`.

    Dedup ids, limits and pauses hold only within one database, so a queue must not be
    split.
    """
    for queue in set(queues) if has_queue_router() else ():
        if (alias := get_queue_database(queue)) != using:
            raise ValueError(
                f"DATABASE_ROUTERS keeps the queue {queue!r} in the database {alias!r}, not "
                f"in {using!r}. Use that database, or another queue."
            )


def find_other_transaction(using: str) -> str | None:
    """Return the alias of a transaction of the caller that wouldn't cover a write to `using`.

    Return None if `using` has a transaction too, or in an on_commit() callback, whose rows
    are committed. With ATOMIC_REQUESTS on two databases, the callbacks of the first run
    inside the transaction of the second.
    """
    if len(connections.settings) == 1:
        return None
    # A project with a database for each tenant has too many to create their connections.
    used = connections.all(initialized_only=True)
    aliases = [each.alias for each in used if each.in_atomic_block]
    aliases = [*filter(is_atomic, aliases)]
    if not aliases or using in aliases or any(map(is_running_commit_callbacks, used)):
        return None
    # The last database has the outermost transaction of a request.
    return aliases[-1]


def check_transaction_covers(using: str) -> None:
    """Raise an error if the routers send a job to a database outside the caller's transaction."""
    if other := find_other_transaction(using):
        raise TransactionManagementError(
            f"The job would be stored in the database {using!r}, outside your transaction on "
            f"{other!r}, so it could start before your commit and survive a rollback. "
            f"Dispatch in transaction.on_commit(..., using={other!r}). To dispatch at once, "
            f"name the database, as in task.using(database={using!r}) or the OPTIONS of a "
            "TASKS backend."
        )


def is_atomic(alias: str) -> bool:
    """Return whether the caller is in an atomic block, other than that of a TestCase."""
    connection = connections[alias]
    return connection.in_atomic_block and not is_test_case_atomic_block(connection, -1)
