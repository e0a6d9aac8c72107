"""Run two threads ("actors") in every possible interleaving of their SQL statements.

Each actor stops before every statement and commit. A run is a sequence of choices of
which actor takes the next step. It follows a given prefix of choices and then always
takes the first option. The options that it didn't take become the prefixes of later
runs, until none is left.

An actor isn't chosen if the server reports that it is blocked by a lock, or if it is
about to repeat a statement that it has executed since the other actor's last step,
which would return the same result.

explore() tries every interleaving. run_in_turns() tries a single one, in which an actor
is stopped at a given statement while the other runs.
"""

import math
import random
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple
from unittest.mock import patch

from django.db import OperationalError, connection, connections

from django_leasequeue import clock
from tests.support.helpers import DEADLINE

# Statements that affect only their own session, so an actor needn't stop before them.
_SESSION_LOCAL_PREFIXES = (
    "SAVEPOINT ",
    "RELEASE ",
    "SET ",
    "SHOW ",
    "SELECT @@",
    "SELECT \nSET_CONFIG",
)
# The minimum seconds that a sleep adds to an actor's fake clock, so that a polling loop
# reaches its deadline in few iterations.
_MIN_SLEEP_SECONDS = 0.1
# SQLite's busy timeout. It can't be 0, which the package uses for statements that must not wait.
_BUSY_TIMEOUT_MS = 1
_thread_local = threading.local()


class Actor:
    """A thread that runs a function one SQL statement at a time.

    `should_skip_stop(sql)` returns True for statements that the actor executes without
    stopping first.
    """

    def __init__(self, name, should_skip_stop=lambda sql: False):
        self.name = name
        self.should_skip_stop = should_skip_stop
        self.thread = ThreadPoolExecutor(max_workers=1)
        self.condition = threading.Condition()
        # The statements executed since the other actor's last step, and the one to be
        # executed next.
        self.executed = []
        self.next_statement = None
        self.ignores_stops = True
        # The actor's state while it is stopped: whether it has an open transaction, and
        # whether it is about to retry after encountering a lock.
        self.in_transaction = self.is_waiting = False
        # The fake clock: the seconds that the current call has slept. See fake_actor_clocks().
        self.now = 0.0
        self.session_id = self.thread.submit(self._connect).result(DEADLINE)

    def start(self, function, patience=0.0):
        """Start calling `function`, which runs until its first stop.

        `patience` is the number of seconds on its fake clock for which the actor may
        poll before it counts as waiting for a lock. See fake_actor_clocks().
        """
        self.executed, self.stops_to_skip = [], 0
        self.patience, self.now = patience, 0.0
        self.done = False
        self.ignores_stops = False
        self.is_moving = True
        self.future = self.thread.submit(self._call, function)

    def step(self, steps=1):
        """Let the actor take `steps` steps, or fewer if it has to wait for a lock."""
        with self.condition:
            self.executed.append(self.next_statement)
            self.stops_to_skip = steps - 1
            self.is_moving = True
            self.condition.notify_all()

    def run_to_completion(self):
        """Let the actor run to completion without stopping again."""
        with self.condition:
            self.ignores_stops = True
            self.is_moving = True
            self.condition.notify_all()

    def wait_until_stopped(self, may_be_blocked=True):
        """Wait until the actor stops, finishes or blocks. Return whether it can take a step."""
        deadline = time.monotonic() + DEADLINE
        while True:
            with self.condition:
                if self.condition.wait_for(lambda: not self.is_moving, timeout=0.003):
                    return not self.done
            if may_be_blocked and self._is_blocked():
                self.stops_to_skip = 0
                return False
            if time.monotonic() > deadline:
                raise AssertionError(
                    f"{self.name} neither moves nor waits: {self.executed}"
                )

    def close(self):
        self.run_to_completion()
        self.thread.submit(connections.close_all).result(DEADLINE)
        self.thread.shutdown()

    def fake_sleep(self, seconds):
        """Replace time.sleep() in the actor's thread by advancing its fake clock."""
        self.now += max(seconds, _MIN_SLEEP_SECONDS)
        if self.now > self.patience:
            self._stop("a pause", is_waiting=True)

    def _connect(self):
        _thread_local.actor = self
        connection.ensure_connection()
        # Patch commits and rollbacks separately, because they bypass execute wrappers.
        for name in ("_commit", "_rollback"):
            setattr(
                connection, name, self._wrap_with_stop(name, getattr(connection, name))
            )
        driver = connection.connection
        if connection.vendor == "sqlite":
            # SQLite doesn't report who is waiting for its write lock, so _execute()
            # does the waiting instead.
            driver.execute(f"PRAGMA busy_timeout = {_BUSY_TIMEOUT_MS}")
            return None
        if connection.vendor == "postgresql":
            return driver.info.backend_pid
        return driver.thread_id()

    def _wrap_with_stop(self, name, real):
        def stopping():
            self._stop(f"{name.strip('_').upper()} after {self.next_statement}")
            return real()

        return stopping

    def _call(self, function):
        def wrapper(execute, sql, params, many, context):
            if not (
                sql.startswith(_SESSION_LOCAL_PREFIXES) or self.should_skip_stop(sql)
            ):
                self._stop(f"{sql} {params}")
            return self._execute(execute, sql, params, many, context)

        try:
            with connection.execute_wrapper(wrapper):
                return function()
        finally:
            with self.condition:
                self.done = True
                self.in_transaction = self.is_waiting = False
                self.is_moving = False
                self.condition.notify_all()

    def _execute(self, execute, *statement):
        while True:
            try:
                return execute(*statement)
            except OperationalError as error:
                if not _would_wait_on_sqlite(error):
                    raise
            self._stop("SQLite's write lock", is_waiting=True)

    def _stop(self, description, is_waiting=False):
        with self.condition:
            if self.ignores_stops:
                return
            self.next_statement, self.is_waiting = description, is_waiting
            self.in_transaction = not connection.autocommit
            if self.stops_to_skip > 0 and not is_waiting:
                self.stops_to_skip -= 1
                self.executed.append(description)
                return
            self.is_moving = False
            self.condition.notify_all()
            if not self.condition.wait_for(
                lambda: self.is_moving, timeout=2 * DEADLINE
            ):
                raise AssertionError(f"{self.name} was never let go")

    def _is_blocked(self):
        if connection.vendor == "sqlite":
            return False
        with connection.cursor() as cursor:
            if connection.vendor == "postgresql":
                cursor.execute(
                    "SELECT CARDINALITY(PG_BLOCKING_PIDS(%s)) > 0", [self.session_id]
                )
                return cursor.fetchone()[0]
            # The innodb_trx table is refreshed at most ten times a second, but this
            # output is current.
            cursor.execute("SHOW ENGINE INNODB STATUS")
            transactions = cursor.fetchone()[2].split("---TRANSACTION ")[1:]
            marker = f"thread id {self.session_id},"
            return any(
                marker in entry and "LOCK WAIT" in entry for entry in transactions
            )


def _would_wait_on_sqlite(error):
    """Return whether SQLite would still be waiting for a lock under its normal busy timeout."""
    if getattr(error.__cause__, "sqlite_errorcode", None) != sqlite3.SQLITE_BUSY:
        return False
    return connection.connection.execute("PRAGMA busy_timeout").fetchone()[0] > 0


@contextmanager
def fake_actor_clocks():
    """Give each actor a fake clock that only its own sleeps advance, and stop it at each sleep.

    The package polls for some locks until a deadline. With fake clocks, polling takes
    no real time, and the load on the machine can't change which polls miss the
    deadline.
    """
    real_now, real_sleep = clock.now, time.sleep

    def now():
        actor = getattr(_thread_local, "actor", None)
        return actor.now if actor else real_now()

    def sleep(seconds):
        actor = getattr(_thread_local, "actor", None)
        return actor.fake_sleep(seconds) if actor else real_sleep(seconds)

    with patch.object(clock, "now", now), patch.object(time, "sleep", sleep):
        yield


class Step(NamedTuple):
    actor: str
    statement: str
    # Whether the other actor had a transaction open, and so may have held locks.
    may_meet_lock: bool


def run_in_turns(actors, calls, turns, patience=0.0):
    """Let two actors take turns, then finish. Return (outcomes, schedule).

    `turns` lists the number of steps in each turn. With `turns=[3]`, the first actor
    stops before its fourth statement, and the second runs to completion. Whenever the
    current actor waits for a lock, the other takes a step.

    See Actor.start() for `patience` and explore() for the outcomes. The schedule is a
    list of Step tuples.
    """
    for actor, call in zip(actors, calls, strict=True):
        actor.start(call, patience)
        actor.wait_until_stopped(may_be_blocked=False)
    schedule, (current, other) = [], actors
    for steps in [*turns, math.inf, math.inf]:
        while steps > 0 and (actor := _choose_next_actor(current, other)):
            rival = other if actor is current else current
            other_in_transaction, begin = rival.in_transaction, len(actor.executed)
            # A blocked rival resumes as soon as its lock is free, so in that case take
            # one step at a time and wait for the rival after each.
            can_batch_steps = actor is current and not rival.is_moving
            actor.step(steps if can_batch_steps else 1)
            actor.wait_until_stopped(
                may_be_blocked=other_in_transaction or rival.is_moving
            )
            taken = actor.executed[begin:]
            schedule += [
                Step(actor.name, description, other_in_transaction)
                for description in taken
            ]
            steps -= len(taken) if actor is current else 0
        current, other = other, current
    return [_result_or_exception(actor.future) for actor in actors], schedule


def _choose_next_actor(current, other):
    """Return the actor to step next during `current`'s turn, or None if `current` has finished."""
    while True:
        runnable = [actor for actor in (current, other) if actor.wait_until_stopped()]
        if current.done:
            return None
        for actor, rival in [(current, other), (other, current)]:
            # An actor that is waiting for a lock retries only after the rival's transaction ends.
            if actor in runnable and not (actor.is_waiting and rival.in_transaction):
                return actor
        if runnable:
            return min(runnable, key=lambda actor: actor.now)
        # Both actors are blocked, so loop until the server resolves the deadlock.


def explore(actors, prepare):
    """Run every interleaving of the actors and yield (outcomes, schedule) for each.

    `prepare()` resets the database and returns the function that each actor calls. An
    outcome is that function's return value or exception. The schedule lists (actor
    name, statement) for each step.
    """
    untried = [()]
    while untried:
        prefix = untried.pop(random.randrange(len(untried)))
        outcomes, schedule, choices = _run_interleaving(actors, prepare(), prefix)
        chosen = tuple(number for number, _ in schedule)
        for position in range(len(prefix), len(chosen)):
            for other in choices[position]:
                if other != chosen[position]:
                    untried.append((*chosen[:position], other))
        yield outcomes, [(actors[n].name, description) for n, description in schedule]


def _run_interleaving(actors, calls, prefix):
    """Run one interleaving that starts with the choices in `prefix`.

    Return the outcomes, the schedule, and the actors that could have been chosen at
    each step.
    """
    for actor, call in zip(actors, calls, strict=True):
        actor.start(call)
    schedule, choices = [], []
    while not all(actor.done for actor in actors):
        runnable = [n for n, actor in enumerate(actors) if actor.wait_until_stopped()]
        not_repeating = [
            n for n in runnable if actors[n].next_statement not in actors[n].executed
        ]
        # If every runnable actor would repeat a statement, they are polling. Let one
        # continue anyway, until its polling times out.
        possible = not_repeating or runnable
        if not possible:
            continue  # Both are blocked until the server resolves the deadlock.
        requested = prefix[len(schedule)] if len(schedule) < len(prefix) else None
        number = requested if requested in possible else possible[0]
        schedule.append((number, actors[number].next_statement))
        choices.append(possible if not_repeating else [number])
        actors[number].step()
        actors[1 - number].executed.clear()
    return [_result_or_exception(actor.future) for actor in actors], schedule, choices


def _result_or_exception(future):
    error = future.exception(DEADLINE)
    return future.result() if error is None else error
