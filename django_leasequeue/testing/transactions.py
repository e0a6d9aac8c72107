"""Make a job that runs inside a test's transaction behave as if it ran outside one."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from django.db import DatabaseError, connections, transaction
from django.test import TestCase

from django_leasequeue import db
from django_leasequeue.private_api.transactions import (
    get_on_commit_entries,
    is_test_case_atomic_block,
    mark_as_test_case_atomic_block,
    needs_rollback,
    set_needs_rollback,
)


@contextmanager
def simulate_commit() -> Iterator[None]:
    """Run the block's on_commit() callbacks when it exits, as a real commit would.

    This applies to databases on which the test has an open transaction. Each callback
    runs only once: a captureOnCommitCallbacks() around the block does not see it.
    """
    with ExitStack() as earlier, ExitStack() as commits:
        for connection in _connections_in_atomic_block():
            # Hide the on_commit() callbacks that the test registered before this block.
            # The job could otherwise reorder them, since jobs/deferred_writes.py
            # rearranges the callback list.
            hooks = get_on_commit_entries(connection)
            earlier.callback(_restore_commit_hooks, connection, hooks.copy())
            hooks.clear()
            captured = TestCase.captureOnCommitCallbacks(
                using=connection.alias, execute=True
            )
            commits.enter_context(captured)
        yield
        with repair_broken_transactions():
            commits.close()


@contextmanager
def hide_caller_transactions() -> Iterator[None]:
    """Make the caller's open transactions look like those of a TestCase within the block.

    A task can then use steps and `atomic(durable=True)`, as it can in a worker.
    """
    with ExitStack() as blocks:
        for connection in connections.all(initialized_only=True):
            if (
                connection.connection is not None
                and db.in_transaction(connection)
                and not is_test_case_atomic_block(connection, -1)
                and not needs_rollback(connection)
            ):
                blocks.enter_context(transaction.atomic(using=connection.alias))
                mark_as_test_case_atomic_block(connection)
        yield


@contextmanager
def repair_broken_transactions(skip_alias: str | None = None) -> Iterator[None]:
    """Keep the test's transactions usable after a database error in the block.

    In production, such an error only undoes one statement or the task's own
    transaction. In a TestCase, it would break the transaction around the whole test. So
    roll that transaction back to the start of the block, and discard the block's
    on_commit() callbacks.

    A transaction that was already broken stays broken. `skip_alias` is a database to
    leave alone.
    """
    savepoints = [
        (conn, conn.savepoint(), len(get_on_commit_entries(conn)))
        for conn in _connections_in_atomic_block()
        if conn.alias != skip_alias and not needs_rollback(conn)
    ]
    yield
    for connection, savepoint_id, hook_count in savepoints:
        if not needs_rollback(connection):
            try:
                connection.savepoint_commit(savepoint_id)
                continue
            except DatabaseError:
                # PostgreSQL aborted the transaction after an error that Django didn't see.
                pass
        set_needs_rollback(connection, False)
        connection.savepoint_rollback(savepoint_id)
        del get_on_commit_entries(connection)[hook_count:]


def _restore_commit_hooks(connection: Any, hooks: list[Any]) -> None:
    get_on_commit_entries(connection)[:] = hooks


def _connections_in_atomic_block() -> list[Any]:
    return [
        connection
        for connection in connections.all(initialized_only=True)
        if connection.in_atomic_block
    ]
