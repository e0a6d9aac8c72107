"""Keep a squashed migration out of Django's graph, and apply it only to new databases.

Django would drop the replaced migrations from the graph, which breaks projects that name them:

- makemigrations calls the history inconsistent while the database has only some of them.
- A project's migration between two of them becomes a circular dependency.
- A downgrade to one of them skips the migrations that depend on the squashed one.
- Django 5.2 can't migrate an empty database to one of them.
"""

from functools import cache
from typing import Any

from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.graph import MigrationGraph


@cache  # Django reloads the migrations package, which calls this function.
def use_only_on_new_databases(app_label: str, name: str) -> None:
    """Make Django plan with the replaced migrations, and take the squashed one as a shortcut."""
    key = (app_label, name)
    remove_replaced_nodes = MigrationGraph.remove_replaced_nodes
    migrate_forwards = MigrationExecutor._migrate_all_forwards  # type: ignore[attr-defined]
    check_replacements = MigrationExecutor.check_replacements

    def keep_replaced_nodes(self: Any, replacement: Any, replaced: Any) -> None:
        if replacement == key:
            self.remove_replacement_node(replacement, replaced)
        else:
            remove_replaced_nodes(self, replacement, replaced)

    def take_shortcut(
        self: Any, state: Any, plan: Any, full_plan: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if squashed := self.loader.replacements.get(key):
            # Django applies the plan's migrations in the order of the full plan.
            planned = set(plan)
            steps = [step for step in full_plan if step in planned]
            plan = full_plan = _squash_plan(steps, squashed, self.connection)
        return migrate_forwards(self, state, plan, full_plan, *args, **kwargs)

    def update_record(self: Any) -> None:
        # Django records the squashed migration, but would keep that row after a downgrade.
        check_replacements(self)
        applied = set(self.recorder.applied_migrations())
        squashed = self.loader.replacements.get(key)
        if squashed and key in applied and not applied.issuperset(squashed.replaces):
            self.recorder.record_unapplied(*key)

    MigrationGraph.remove_replaced_nodes = keep_replaced_nodes  # type: ignore[method-assign]
    MigrationExecutor._migrate_all_forwards = take_shortcut  # type: ignore[attr-defined]
    MigrationExecutor.check_replacements = update_record  # type: ignore[method-assign]


def _squash_plan(plan: list[Any], squashed: Any, connection: Any) -> list[Any]:
    """Return the plan with `squashed` in place of an unbroken run of all that it replaces."""
    keys = [(migration.app_label, migration.name) for migration, _ in plan]
    if squashed.replaces[0] not in keys:
        return plan
    start = keys.index(squashed.replaces[0])
    end = start + len(squashed.replaces)
    # An interrupted migration leaves tables on MySQL, which may lack later columns.
    tables = connection.introspection.table_names()
    has_tables = any(table.startswith(f"{squashed.app_label}_") for table in tables)
    if has_tables or keys[start:end] != squashed.replaces:
        return plan
    return [*plan[:start], (squashed, False), *plan[end:]]
