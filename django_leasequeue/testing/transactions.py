"""Make a job that runs inside a test's transaction behave as if it ran outside one."""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from django.db import DatabaseError, connections, transaction
from django.test import TestCase

from django_leasequeue import db
from django_leasequeue.utils.caller_warnings import warn_at_caller
from django_leasequeue.utils.private_api.transactions import (
    get_atomic_depth,
    get_on_commit_entries,
    is_test_case_atomic_block,
    mark_as_test_case_atomic_block,
    needs_rollback,
    set_needs_rollback,
)

_SAVEPOINT_PATTERN = re.compile(r"\b(RELEASE |ROLLBACK TO )?SAVEPOINT\b", re.IGNORECASE)
_WRITE_PATTERN = re.compile(r"\b(INSERT|(?<!FOR )UPDATE|DELETE)\s", re.IGNORECASE)


@contextmanager
def simulate_commit() -> Iterator[None]:
    """Run the block's on_commit() callbacks when it exits, as a real commit would.

    This applies to databases on which the test has an open transaction. Each callback
    runs only once: a captureOnCommitCallbacks() around the block does not see it.
    """
    with ExitStack() as earlier:
        in_transaction = _connections_in_atomic_block()
        for connection in in_transaction:
            # Hide the on_commit() callbacks that the test registered before this block.
            # The job could otherwise reorder them, since jobs/rows/deferred_writes.py
            # rearranges the callback list.
            hooks = get_on_commit_entries(connection)
            earlier.callback(_restore_commit_hooks, connection, hooks.copy())
            hooks.clear()
        yield
        with repair_broken_transactions():
            # A callback may register another one on any of the databases.
            while any(map(get_on_commit_entries, in_transaction)):
                for connection in reversed(in_transaction):
                    hooks = get_on_commit_entries(connection).copy()
                    _restore_commit_hooks(connection, [])
                    with TestCase.captureOnCommitCallbacks(
                        using=connection.alias, execute=True
                    ):
                        _restore_commit_hooks(connection, hooks)
                    _restore_commit_hooks(connection, [])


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
    transaction. In a TestCase, it would break the transaction around the whole test.

    A transaction that was already broken stays broken. `skip_alias` is a database to
    leave alone.
    """
    guards = [
        _TransactionGuard(connection)
        for connection in _connections_in_atomic_block()
        if connection.alias != skip_alias and not needs_rollback(connection)
    ]
    with ExitStack() as wrappers:
        for guard in guards:
            wrappers.enter_context(guard.connection.execute_wrapper(guard))
        yield
    lost_writes = [guard.finish() for guard in guards]
    if any(lost_writes):
        warn_at_caller(
            "An error in a job broke the test's transaction, so the job's earlier writes were "
            "rolled back. A worker would keep them. Put the call that fails in its own "
            "atomic() block, or use a TransactionTestCase."
        )


class _TransactionGuard:
    """An execute wrapper that lets a statement fail on its own, as it does in autocommit mode."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self._savepoint_id = connection.savepoint()
        self._hook_count = len(get_on_commit_entries(connection))
        self._depth = get_atomic_depth(connection)
        # Whether the latest statement belongs to an atomic() block that the job has opened.
        self._was_in_block = False
        self._has_written = False

    def __call__(self, execute: Any, sql: Any, *args: Any) -> Any:
        self._clear_needless_rollback()
        savepoint = _SAVEPOINT_PATTERN.search(str(sql))
        opens_block = savepoint is not None and not savepoint[1]
        self._was_in_block = (
            opens_block
            or get_atomic_depth(self.connection) != self._depth
            or needs_rollback(self.connection)
        )
        # Only PostgreSQL aborts the whole transaction when a statement fails.
        if self._was_in_block or savepoint or self.connection.vendor != "postgresql":
            result = execute(sql, *args)
        else:
            with _unlogged_savepoint(self.connection):
                result = execute(sql, *args)
        self._has_written |= bool(_WRITE_PATTERN.search(str(sql)))
        return result

    def _clear_needless_rollback(self) -> None:
        # A failed save() marks the transaction, although nothing is left to roll back.
        if not self._was_in_block:
            set_needs_rollback(self.connection, False)

    def finish(self) -> bool:
        """Roll back to the start if the transaction is broken. Return whether writes were lost.

        That happens after an error in a block without a savepoint, such as that of delete().
        """
        self._clear_needless_rollback()
        if not needs_rollback(self.connection):
            # PostgreSQL may have aborted the transaction after an error that Django didn't see.
            with suppress(DatabaseError):
                self.connection.savepoint_commit(self._savepoint_id)
                return False
        set_needs_rollback(self.connection, False)
        self.connection.savepoint_rollback(self._savepoint_id)
        del get_on_commit_entries(self.connection)[self._hook_count :]
        return self._has_written


@contextmanager
def _unlogged_savepoint(connection: Any) -> Iterator[None]:
    """Run the block in a savepoint that doesn't count in a test's assertNumQueries()."""
    with connection.wrap_database_errors, connection.connection.cursor() as cursor:
        cursor.execute("SAVEPOINT leasequeue_statement")
        try:
            yield
        except BaseException:
            cursor.execute("ROLLBACK TO SAVEPOINT leasequeue_statement")
            raise
        finally:
            cursor.execute("RELEASE SAVEPOINT leasequeue_statement")


def _restore_commit_hooks(connection: Any, hooks: list[Any]) -> None:
    get_on_commit_entries(connection)[:] = hooks


def _connections_in_atomic_block() -> list[Any]:
    return [
        connection
        for connection in connections.all(initialized_only=True)
        if connection.in_atomic_block
    ]
