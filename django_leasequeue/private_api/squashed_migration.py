"""Apply one squashed migration to a new database, without changing Django's graph.

Django's `replaces` drops the old migrations from the graph, which breaks projects that name them:

- makemigrations calls the history inconsistent while the database has only some of them.
- A project's migration between two of them becomes a circular dependency.
- A downgrade to one of them skips the migrations that depend on the squashed one.
- Django 5.2 can't migrate an empty database to one of them.
"""

from functools import cache
from typing import Any

from django.db.migrations.executor import MigrationExecutor
from django.utils.module_loading import import_string

_PACKAGE = "django_leasequeue.migrations"
_REPLACED_COUNT = 42


@cache  # Django reloads the migrations package, which calls this function.
def squash_on_new_databases() -> None:
    """Make Django take the squashed migration as a shortcut when it runs a plan."""
    migrate_forwards = MigrationExecutor._migrate_all_forwards  # type: ignore[attr-defined]

    def take_shortcut(
        self: Any, state: Any, plan: Any, full_plan: Any, fake: bool, **kwargs: Any
    ) -> Any:
        # With --fake, the squashed migration couldn't record the replaced ones.
        if not fake:
            # Django applies the plan's migrations in the order of the full plan.
            planned = {migration for migration, _ in plan}
            steps = [step for step in full_plan if step[0] in planned]
            plan = full_plan = _squash_plan(steps, self.connection)
        return migrate_forwards(self, state, plan, full_plan, fake, **kwargs)

    MigrationExecutor._migrate_all_forwards = take_shortcut  # type: ignore[attr-defined]


def _squash_plan(plan: list[Any], connection: Any) -> list[Any]:
    """Return the plan with the squashed migration in place of an unbroken run of 0001 to 0042."""
    # Compare modules, because MIGRATION_MODULES may name edited copies with the same names.
    modules = [migration.__module__ for migration, _ in plan]
    if (first := f"{_PACKAGE}.0001_initial") not in modules:
        return plan
    start = modules.index(first)
    end = start + _REPLACED_COUNT
    replaced = [m for m, _ in plan[start:end] if m.__module__.startswith(_PACKAGE)]
    # An interrupted migration leaves tables on MySQL, which may lack later columns.
    tables = connection.introspection.table_names()
    has_tables = any(table.startswith("leasequeue_") for table in tables)
    if has_tables or len(replaced) < _REPLACED_COUNT:
        return plan
    squashed = import_string(f"{_PACKAGE}._initial_squashed_0042.Migration")(replaced)
    return [*plan[:start], (squashed, False), *plan[end:]]
