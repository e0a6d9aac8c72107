"""Make `migrate` put the queue's migrations before all that they don't depend on.

A project's data migration dispatches with the current models, whichever of the queue's
migrations it depends on. Django works through the apps' latest migrations alphabetically,
and has no hook for that order, so leaf_nodes() is replaced between the two migrate signals.
An added dependency or `run_before` would make the history of existing databases inconsistent.
"""

from collections.abc import Callable
from typing import Any

from django.db.migrations.graph import MigrationGraph

_QUEUE_LABELS = {"leasequeue", "leasequeue_celery"}

# Maps each replacement of leaf_nodes() to the method that it replaced.
_originals: dict[Callable[..., Any], Callable[..., Any]] = {}
# A receiver of pre_migrate may migrate another database, which must not restore the order.
_migrating_databases: set[str] = set()


def put_queue_first(using: str, **kwargs: Any) -> None:
    """Receive pre_migrate, and replace leaf_nodes()."""
    _migrating_databases.add(using)
    original = MigrationGraph.leaf_nodes
    # A migrate that fails sends no post_migrate, so its replacement is still in place.
    if original in _originals:
        return

    def leaf_nodes(self: MigrationGraph, *args: Any, **kwargs: Any) -> list[Any]:
        nodes = original(self, *args, **kwargs)
        return sorted(nodes, key=lambda node: node[0] not in _QUEUE_LABELS)

    _originals[leaf_nodes] = original
    MigrationGraph.leaf_nodes = leaf_nodes  # type: ignore[method-assign]


def restore_order(using: str, **kwargs: Any) -> None:
    """Receive post_migrate, and restore leaf_nodes() unless other code has replaced it since."""
    _migrating_databases.discard(using)
    current = MigrationGraph.leaf_nodes
    if current in _originals and not _migrating_databases:
        MigrationGraph.leaf_nodes = _originals.pop(current)  # type: ignore[method-assign]
