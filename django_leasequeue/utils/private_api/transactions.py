"""Access to the state that atomic() and on_commit() keep on a connection."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from django.db import Error

from django_leasequeue.utils.private_api.connections import set_existing_attributes


class AtomicDepth(NamedTuple):
    """How deeply atomic() is nested on a connection: the numbers of open blocks and savepoints."""

    atomic_block_count: int
    savepoint_count: int


def get_atomic_depth(connection: Any) -> AtomicDepth:
    return AtomicDepth(
        len(_get_atomic_blocks(connection)), len(_get_savepoint_ids(connection))
    )


def roll_back_to_depth(connection: Any, depth: AtomicDepth) -> bool:
    """Roll back any atomic() blocks that were left open since `depth` was recorded.

    Return whether there were any. If the outermost such block has no savepoint, it
    can't be rolled back on its own. The surrounding atomic block is then marked for
    rollback instead.
    """
    blocks, savepoints = _get_atomic_blocks(connection), _get_savepoint_ids(connection)
    if len(blocks) <= depth.atomic_block_count:
        return False
    abandoned = savepoints[depth.savepoint_count :]
    del blocks[depth.atomic_block_count :], savepoints[depth.savepoint_count :]
    _set_in_atomic_block(connection, bool(blocks))
    if abandoned and abandoned[0] is not None:
        set_needs_rollback(connection, False)
        try:
            connection.savepoint_rollback(abandoned[0])
        except Error:
            set_needs_rollback(connection, True)
    else:
        set_needs_rollback(connection, bool(blocks))
    return True


def clear_transaction_state(connection: Any) -> None:
    """Make the connection forget its atomic blocks and callbacks, without sending a statement."""
    _get_atomic_blocks(connection).clear()
    _get_savepoint_ids(connection).clear()
    get_on_commit_entries(connection).clear()
    _set_in_atomic_block(connection, False)
    set_needs_rollback(connection, False)
    set_existing_attributes(connection, closed_in_transaction=False)


def needs_rollback(connection: Any) -> bool:
    """Return whether the transaction is marked for rollback.

    Unlike transaction.get_rollback(), this also works outside an atomic block.
    """
    return connection.needs_rollback


def set_needs_rollback(connection: Any, value: bool) -> None:
    """Set or clear the transaction's rollback flag.

    Unlike transaction.set_rollback(), this also works outside an atomic block.
    """
    set_existing_attributes(connection, needs_rollback=value)


def will_commit_on_exit(connection: Any) -> bool:
    """Return whether Django will commit when the outermost open atomic block exits.

    This means that autocommit was on when the block was entered.
    """
    return connection.in_atomic_block and connection.commit_on_exit


def is_running_commit_callbacks(connection: Any) -> bool:
    """Return whether the connection has committed, and is calling its on_commit() callbacks.

    Django clears this flag early if a callback has a transaction of its own. If a callback
    raises, the flag stays until the next transaction or connection.
    """
    return (
        connection.run_commit_hooks_on_set_autocommit_on
        and connection.autocommit
        and connection.connection is not None
    )


@contextmanager
def keep_commit_callbacks_flag(connection: Any) -> Iterator[None]:
    """Keep a transaction in the block from ending is_running_commit_callbacks()."""
    was_running = is_running_commit_callbacks(connection)
    try:
        yield
    finally:
        if was_running:
            set_existing_attributes(
                connection, run_commit_hooks_on_set_autocommit_on=True
            )


def is_test_case_atomic_block(connection: Any, index: int) -> bool:
    """Return whether a TestCase has opened the atomic block at `index`. The outermost is 0."""
    blocks = _get_atomic_blocks(connection)
    return bool(blocks) and blocks[index]._from_testcase


def mark_as_test_case_atomic_block(connection: Any) -> None:
    """Make the innermost atomic block count as a TestCase's, in which durable blocks may start."""
    set_existing_attributes(_get_atomic_blocks(connection)[-1], _from_testcase=True)


def get_on_commit_entries(connection: Any) -> list[Any]:
    """Return Django's mutable list of (savepoint ids, callback, robust) for on_commit() calls.

    Django replaces the list when it rolls back or commits, so don't keep a reference to
    it.
    """
    return connection.run_on_commit


def get_on_commit_callbacks(connection: Any) -> list[object]:
    """Return the pending on_commit() callbacks, in the order in which they will run."""
    return [callback for _, callback, _ in get_on_commit_entries(connection)]


@contextmanager
def sqlite_begin_immediate(connection: Any) -> Iterator[None]:
    """Make atomic() use BEGIN IMMEDIATE within this block, which takes SQLite's write lock."""
    # Connect first, because connecting resets `transaction_mode` from the settings.
    connection.ensure_connection()
    configured = connection.transaction_mode
    if configured != "EXCLUSIVE":
        connection.transaction_mode = "IMMEDIATE"
    try:
        yield
    finally:
        connection.transaction_mode = configured


def _get_atomic_blocks(connection: Any) -> list[Any]:
    return connection.atomic_blocks


def _get_savepoint_ids(connection: Any) -> list[str | None]:
    return connection.savepoint_ids


def _set_in_atomic_block(connection: Any, value: bool) -> None:
    set_existing_attributes(connection, in_atomic_block=value)
