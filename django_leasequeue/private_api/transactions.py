"""Access to the state that atomic() and on_commit() keep on a connection."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from django.db import Error

from django_leasequeue.private_api.connections import overwrite_attributes


class AtomicDepth(NamedTuple):
    """The numbers of open atomic blocks and of their savepoints."""

    blocks: int
    savepoints: int


def get_atomic_depth(connection: Any) -> AtomicDepth:
    return AtomicDepth(len(_get_blocks(connection)), len(_get_savepoints(connection)))


def roll_back_to_depth(connection: Any, depth: AtomicDepth) -> bool:
    """Roll back the atomic blocks that were entered since `depth` and never left.

    Return whether there were any. If the outermost of them has no savepoint, the surrounding atomic
    block is marked for rollback instead.
    """
    blocks, savepoints = _get_blocks(connection), _get_savepoints(connection)
    if len(blocks) <= depth.blocks:
        return False
    abandoned = savepoints[depth.savepoints :]
    del blocks[depth.blocks :], savepoints[depth.savepoints :]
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
    _get_blocks(connection).clear()
    _get_savepoints(connection).clear()
    get_commit_hooks(connection).clear()
    _set_in_atomic_block(connection, False)
    set_needs_rollback(connection, False)
    overwrite_attributes(connection, closed_in_transaction=False)


def needs_rollback(connection: Any) -> bool:
    """Like transaction.get_rollback(), which raises an error outside an atomic block."""
    return connection.needs_rollback


def set_needs_rollback(connection: Any, value: bool) -> None:
    """Like transaction.set_rollback(), which raises an error outside an atomic block."""
    overwrite_attributes(connection, needs_rollback=value)


def will_commit_on_exit(connection: Any) -> bool:
    """Return whether Django will commit when the outermost open atomic block exits.

    This means that autocommit was on when the block was entered.
    """
    return connection.in_atomic_block and connection.commit_on_exit


def is_test_case_block(connection: Any, index: int) -> bool:
    """Return whether a TestCase has opened the atomic block at `index`. The outermost is 0."""
    blocks = _get_blocks(connection)
    return bool(blocks) and blocks[index]._from_testcase


def get_commit_hooks(connection: Any) -> list[Any]:
    """Return the connection's mutable list with an entry for each pending on_commit() callback.

    Django replaces the list when it rolls back or commits, so don't keep a reference to
    it.
    """
    return connection.run_on_commit


def get_commit_callbacks(connection: Any) -> list[object]:
    """Return the pending on_commit() callbacks, in the order of get_commit_hooks()."""
    return [callback for _, callback, _ in get_commit_hooks(connection)]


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


def _get_blocks(connection: Any) -> list[Any]:
    return connection.atomic_blocks


def _get_savepoints(connection: Any) -> list[str | None]:
    return connection.savepoint_ids


def _set_in_atomic_block(connection: Any, value: bool) -> None:
    overwrite_attributes(connection, in_atomic_block=value)
