"""The state that atomic() and on_commit() keep on a connection means what the package assumes."""

import copy

import pytest
from django.db import connection, connections, transaction
from django.test.utils import CaptureQueriesContext

from django_leasequeue.models import Queue
from django_leasequeue.utils.private_api import transactions

pytestmark = [pytest.mark.core, pytest.mark.server]


@pytest.fixture
def fresh(tmp_path):
    """Return a connection outside the test's transaction, which atomic("fresh") uses."""
    connections["fresh"] = fresh = connection.copy("fresh")
    if fresh.vendor == "sqlite":
        # The test's transaction holds the write lock of the usual file.
        fresh.settings_dict |= {"NAME": tmp_path / "fresh.sqlite3", "OPTIONS": {}}
    yield fresh
    del connections["fresh"]
    fresh.close()


def test_abandoned_atomic_blocks_are_rolled_back():
    Queue.objects.create(name="kept")
    depth = transactions.get_atomic_depth(connection)
    assert not transactions.roll_back_to_depth(connection, depth)
    for name in ("outer", "inner"):
        transaction.atomic().__enter__()
        Queue.objects.create(name=name)
    assert transactions.get_atomic_depth(connection) == (
        depth.atomic_block_count + 2,
        depth.savepoint_count + 2,
    )

    assert transactions.roll_back_to_depth(connection, depth)
    assert transactions.get_atomic_depth(connection) == depth
    connection.savepoint_commit(connection.savepoint())
    assert list(Queue.objects.values_list("name", flat=True)) == ["kept"]


def test_abandoned_block_without_savepoint_breaks_the_surrounding_one():
    with transaction.atomic():
        depth = transactions.get_atomic_depth(connection)
        transaction.atomic(savepoint=False).__enter__()
        assert transactions.roll_back_to_depth(connection, depth)
        assert transaction.get_rollback()


def test_cleared_transaction_state_equals_that_of_a_new_connection(fresh):
    """It compares all attributes, so it also finds one that a new Django adds."""

    def get_state():
        simple = (bool, int, str, list, dict, set, type(None))
        state = {
            name: copy.copy(value)
            for name, value in vars(fresh).items()
            if type(value) in simple
        }
        # connect() or the next atomic block sets these before they are read.
        unread = {"autocommit", "connection", "health_check_done", "savepoint_state"}
        return {name: state[name] for name in state.keys() - unread}

    with transaction.atomic("fresh"), transaction.atomic("fresh"):
        pass  # fills the cached properties
    before = get_state()
    transaction.atomic("fresh").__enter__()
    transaction.atomic("fresh").__enter__()
    transaction.on_commit(pytest.fail, using="fresh")
    fresh.close()
    fresh.connection = None

    transactions.clear_transaction_state(fresh)
    assert get_state() == before
    with transaction.atomic("fresh"):
        assert not fresh.get_autocommit()
    assert fresh.get_autocommit()


@pytest.mark.parametrize(
    "name", ["in_atomic_block", "needs_rollback", "closed_in_transaction"]
)
def test_a_missing_field_is_not_silently_created(fresh, monkeypatch, name):
    with monkeypatch.context() as patch:
        patch.delattr(fresh, name)
        with pytest.raises(AttributeError, match=name):
            transactions.clear_transaction_state(fresh)


def test_needs_rollback_is_the_flag_of_set_rollback():
    with transaction.atomic():
        transaction.set_rollback(True)
        assert transactions.needs_rollback(connection)
        transactions.set_needs_rollback(connection, False)
        assert not transaction.get_rollback()


def test_only_a_block_that_began_in_autocommit_mode_commits(fresh):
    assert fresh.get_autocommit() and fresh.autocommit
    assert not fresh.in_atomic_block and not transactions.will_commit_on_exit(fresh)
    with transaction.atomic("fresh"):
        assert fresh.in_atomic_block and not fresh.autocommit
        assert transactions.will_commit_on_exit(fresh)
    fresh.set_autocommit(False)
    assert not fresh.get_autocommit() and not fresh.in_atomic_block
    with transaction.atomic("fresh"):
        assert fresh.in_atomic_block and not transactions.will_commit_on_exit(fresh)


def test_blocks_of_a_test_case_are_recognized(fresh):
    assert not transactions.is_test_case_atomic_block(fresh, 0)
    with transaction.atomic():
        assert transactions.is_test_case_atomic_block(connection, 0)
        assert not transactions.is_test_case_atomic_block(connection, -1)
        transactions.mark_as_test_case_atomic_block(connection)
        with transaction.atomic(durable=True):
            pass


def test_commit_hooks_decide_which_callbacks_run(fresh):
    calls = []
    callbacks = [lambda name=name: calls.append(name) for name in "abc"]
    with transaction.atomic("fresh"):
        for callback in callbacks:
            transaction.on_commit(callback, using="fresh")
        assert transactions.get_on_commit_callbacks(fresh) == callbacks
        hooks = transactions.get_on_commit_entries(fresh)
        hooks[:] = [hooks[2], hooks[0]]
    assert calls == ["c", "a"]


def test_running_commit_callbacks_are_recognized(fresh):
    seen = []

    def look():
        seen.append(transactions.is_running_commit_callbacks(fresh))

    def callback():
        look()
        with (
            transactions.keep_commit_callbacks_flag(fresh),
            transaction.atomic("fresh"),
        ):
            look()
        look()

    with transaction.atomic("fresh"):
        transaction.on_commit(callback, using="fresh")
        look()
    look()
    assert seen == [False, True, False, True, False]


@pytest.mark.skipif(
    connection.vendor != "sqlite", reason="SQLite has transaction modes"
)
def test_begin_immediate_takes_the_write_lock(fresh):
    with CaptureQueriesContext(fresh) as queries:
        with transactions.sqlite_begin_immediate(fresh), transaction.atomic("fresh"):
            pass
        with transaction.atomic("fresh"):
            pass
    begins = [query["sql"] for query in queries if "BEGIN" in query["sql"]]
    assert begins == ["BEGIN IMMEDIATE", "BEGIN"]


def test_atomic_calls_commit_and_rollback_of_the_instance(fresh):
    calls = []
    commit, rollback = fresh.commit, fresh.rollback
    fresh.commit = lambda: (calls.append("commit"), commit())
    fresh.rollback = lambda: (calls.append("rollback"), rollback())
    with transaction.atomic("fresh"):
        pass
    with transaction.atomic("fresh"):
        transaction.set_rollback(True, "fresh")
    assert calls == ["commit", "rollback"]
