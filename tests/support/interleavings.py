"""Two actors, stopped before every statement and commit, in every order in which they can go.

A run is a list of choices: which actor takes the next step. Beyond what it was told to choose
it takes the first choice everywhere; what it leaves untried are the next runs, until none is
left. What can't take a step is no choice: an actor that the server says is blocked by a lock,
and one that asks again for what it has asked for since the other last moved, and would get
the same answer.

explore() tries every order. run_in_turns() tries one, in which an actor is stopped at a given
statement while the other runs.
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

# They concern none but the session that says them.
_PRIVATE = (
    "SAVEPOINT ",
    "RELEASE ",
    "SET ",
    "SHOW ",
    "SELECT @@",
    "SELECT \nSET_CONFIG",
)
# Seconds that a pause takes at least on an actor's own clock, so that few polls reach a deadline.
_MIN_PAUSE = 0.1
# Milliseconds. Not 0, by which the package marks the statements that must not wait.
_BUSY_TIMEOUT = 1
_this_thread = threading.local()


class Actor:
    """Calls a function in a thread of its own, step by step.

    `passing`: whether to go on without a stop before a statement, which is given to it.
    """

    def __init__(self, name, passing=lambda sql: False):
        self.name = name
        self.passing = passing
        self.thread = ThreadPoolExecutor(max_workers=1)
        self.turn = threading.Condition()
        # The statements since the other last moved, and the one that it stands before.
        self.said = []
        self.next = None
        self.is_free = True
        # At a stop: whether it has a transaction open, and whether it is about to try again
        # after it found something locked.
        self.in_transaction = self.is_waiting = False
        # Seconds that its call has spent in pauses: see own_clocks().
        self.now = 0.0
        self.backend = self.thread.submit(self._connect).result(DEADLINE)

    def start(self, function, patience=0.0):
        """Begin the call, up to the first stop.

        `patience`: seconds for which it polls before it counts as waiting: see own_clocks().
        """
        self.said, self.stops_to_pass = [], 0
        self.patience, self.now = patience, 0.0
        self.done = False
        self.is_free = False
        self.is_moving = True
        self.future = self.thread.submit(self._call, function)

    def step(self, steps=1):
        """Let it go on for so many stops, or until it is blocked or waits."""
        with self.turn:
            self.said.append(self.next)
            self.stops_to_pass = steps - 1
            self.is_moving = True
            self.turn.notify_all()

    def run_freely(self):
        """Let it go on to the end without a stop."""
        with self.turn:
            self.is_free = True
            self.is_moving = True
            self.turn.notify_all()

    def come_to_rest(self, may_be_blocked=True):
        """Wait until it stands at a stop, has ended or is blocked; return whether it can go on."""
        deadline = time.monotonic() + DEADLINE
        while True:
            with self.turn:
                if self.turn.wait_for(lambda: not self.is_moving, timeout=0.003):
                    return not self.done
            if may_be_blocked and self._is_blocked():
                self.stops_to_pass = 0
                return False
            if time.monotonic() > deadline:
                raise AssertionError(
                    f"{self.name} neither moves nor waits: {self.said}"
                )

    def close(self):
        self.run_freely()
        self.thread.submit(connections.close_all).result(DEADLINE)
        self.thread.shutdown()

    def pause(self, seconds):
        """Stand in for time.sleep() in the actor's thread."""
        self.now += max(seconds, _MIN_PAUSE)
        if self.now > self.patience:
            self._stop("a pause", is_waiting=True)

    def _connect(self):
        _this_thread.actor = self
        connection.ensure_connection()
        # Commits and rollbacks are no statements to Django.
        for name in ("_commit", "_rollback"):
            setattr(connection, name, self._stopping(name, getattr(connection, name)))
        driver = connection.connection
        if connection.vendor == "sqlite":
            # SQLite can't be asked who waits for its write lock, so _execute() does the waiting.
            driver.execute(f"PRAGMA busy_timeout = {_BUSY_TIMEOUT}")
            return None
        if connection.vendor == "postgresql":
            return driver.info.backend_pid
        return driver.thread_id()

    def _stopping(self, name, real):
        def stopping():
            self._stop(f"{name.strip('_').upper()} after {self.next}")
            return real()

        return stopping

    def _call(self, function):
        def wrapper(execute, sql, params, many, context):
            if not (sql.startswith(_PRIVATE) or self.passing(sql)):
                self._stop(f"{sql} {params}")
            return self._execute(execute, sql, params, many, context)

        try:
            with connection.execute_wrapper(wrapper):
                return function()
        finally:
            with self.turn:
                self.done = True
                self.in_transaction = self.is_waiting = False
                self.is_moving = False
                self.turn.notify_all()

    def _execute(self, execute, *statement):
        while True:
            try:
                return execute(*statement)
            except OperationalError as error:
                if not _would_wait_on_sqlite(error):
                    raise
            self._stop("SQLite's write lock", is_waiting=True)

    def _stop(self, what, is_waiting=False):
        with self.turn:
            if self.is_free:
                return
            self.next, self.is_waiting = what, is_waiting
            self.in_transaction = not connection.autocommit
            if self.stops_to_pass > 0 and not is_waiting:
                self.stops_to_pass -= 1
                self.said.append(what)
                return
            self.is_moving = False
            self.turn.notify_all()
            if not self.turn.wait_for(lambda: self.is_moving, timeout=2 * DEADLINE):
                raise AssertionError(f"{self.name} was never let go")

    def _is_blocked(self):
        if connection.vendor == "sqlite":
            return False
        with connection.cursor() as cursor:
            if connection.vendor == "postgresql":
                cursor.execute(
                    "SELECT CARDINALITY(PG_BLOCKING_PIDS(%s)) > 0", [self.backend]
                )
                return cursor.fetchone()[0]
            # The table innodb_trx is looked at anew only ten times a second; this is not.
            cursor.execute("SHOW ENGINE INNODB STATUS")
            transactions = cursor.fetchone()[2].split("---TRANSACTION ")[1:]
            mine = f"thread id {self.backend},"
            return any(mine in one and "LOCK WAIT" in one for one in transactions)


def _would_wait_on_sqlite(error):
    """Whether SQLite, with its usual timeout, would still be waiting instead of raising this."""
    if getattr(error.__cause__, "sqlite_errorcode", None) != sqlite3.SQLITE_BUSY:
        return False
    return connection.connection.execute("PRAGMA busy_timeout").fetchone()[0] > 0


@contextmanager
def own_clocks():
    """Give each actor a clock that only its own pauses move, and make each pause a stop.

    The package polls for some locks until a deadline. With these clocks no real time passes for
    that, and a busy machine doesn't change which polls come too late.
    """
    real_now, real_sleep = clock.now, time.sleep

    def now():
        actor = getattr(_this_thread, "actor", None)
        return actor.now if actor else real_now()

    def sleep(seconds):
        actor = getattr(_this_thread, "actor", None)
        return actor.pause(seconds) if actor else real_sleep(seconds)

    with patch.object(clock, "now", now), patch.object(time, "sleep", sleep):
        yield


class Step(NamedTuple):
    actor: str
    statement: str
    # Whether the other actor had a transaction open, and so may have held locks.
    may_meet_lock: bool


def run_in_turns(actors, calls, turns, patience=0.0):
    """Let two actors take turns of so many steps, then finish; return (outcomes, schedule).

    With `turns=[3]` the first actor stops before its fourth statement, and the second runs to its
    end. Whenever the actor whose turn it is waits for a lock, the other takes a step.
    For `patience`, see Actor.start(); for the outcomes, explore(). The schedule has a Step for
    each step.
    """
    for actor, call in zip(actors, calls, strict=True):
        actor.start(call, patience)
        actor.come_to_rest(may_be_blocked=False)
    schedule, (mine, other) = [], actors
    for steps in [*turns, math.inf, math.inf]:
        while steps > 0 and (actor := _next_to_move(mine, other)):
            rival = other if actor is mine else mine
            may_meet_lock, begin = rival.in_transaction, len(actor.said)
            # A blocked rival goes on by itself, so it has to be awaited after each step.
            is_undisturbed = actor is mine and not rival.is_moving
            actor.step(steps if is_undisturbed else 1)
            actor.come_to_rest(may_be_blocked=may_meet_lock or rival.is_moving)
            taken = actor.said[begin:]
            schedule += [Step(actor.name, what, may_meet_lock) for what in taken]
            steps -= len(taken) if actor is mine else 0
        mine, other = other, mine
    return [_outcome(actor.future) for actor in actors], schedule


def _next_to_move(mine, other):
    """Return the actor that takes the next step of `mine`'s turn; None if `mine` has ended."""
    while True:
        able = [actor for actor in (mine, other) if actor.come_to_rest()]
        if mine.done:
            return None
        for actor, rival in [(mine, other), (other, mine)]:
            # An actor that has found something locked tries again once the lock is released.
            if actor in able and not (actor.is_waiting and rival.in_transaction):
                return actor
        if able:
            return min(able, key=lambda actor: actor.now)
        # Otherwise the server has yet to end a deadlock.


def explore(actors, prepare):
    """Yield (outcomes, schedule) of every run.

    `prepare()` makes the world anew and returns what each actor is to call. An outcome is
    what the call returned, or the exception that it raised. `schedule`: who took each step,
    and which.
    """
    untried = [()]
    while untried:
        prefix = untried.pop(random.randrange(len(untried)))
        outcomes, schedule, choices = _run(actors, prepare(), prefix)
        chosen = tuple(number for number, _ in schedule)
        for place in range(len(prefix), len(chosen)):
            for other in choices[place]:
                if other != chosen[place]:
                    untried.append((*chosen[:place], other))
        yield outcomes, [(actors[n].name, what) for n, what in schedule]


def _run(actors, calls, prefix):
    for actor, call in zip(actors, calls, strict=True):
        actor.start(call)
    schedule, choices = [], []
    while not all(actor.done for actor in actors):
        able = [n for n, actor in enumerate(actors) if actor.come_to_rest()]
        fresh = [n for n in able if actors[n].next not in actors[n].said]
        # Both ask again and again, or one does and the other waits for it: time decides.
        possible = fresh or able
        if not possible:
            continue  # the server ends a ring
        wanted = prefix[len(schedule)] if len(schedule) < len(prefix) else None
        number = wanted if wanted in possible else possible[0]
        schedule.append((number, actors[number].next))
        choices.append(possible if fresh else [number])
        actors[number].step()
        actors[1 - number].said.clear()
    return [_outcome(actor.future) for actor in actors], schedule, choices


def _outcome(future):
    error = future.exception(DEADLINE)
    return future.result() if error is None else error
