"""Choose which apps Django migrates first."""

from typing import Any

from django.db.migrations.graph import MigrationGraph

_get_leaf_nodes = MigrationGraph.leaf_nodes


def migrate_first(*app_labels: str) -> None:
    """Make Django apply these apps' migrations before all that they don't depend on.

    Django works through the apps' latest migrations alphabetically, and has no hook for
    that order. Only the order changes. An added dependency or `run_before` would make
    the history of existing databases inconsistent.
    """

    def leaf_nodes(self: MigrationGraph, *args: Any, **kwargs: Any) -> list[Any]:
        nodes = _get_leaf_nodes(self, *args, **kwargs)
        return sorted(nodes, key=lambda node: node[0] not in app_labels)

    MigrationGraph.leaf_nodes = leaf_nodes  # type: ignore[method-assign]
