"""Make two calls from two connections, stopping one at each statement, and judge the ending.

An ending is both answers, all rows, and the jobs that a claim then starts. It must be that of
one of the two orders in the reference model, or differ from it only in the ways that
documented_races.py lists.
"""

from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from itertools import count
from typing import NamedTuple
from uuid import UUID

from django.apps import apps
from django.db import OperationalError, connection, transaction

from django_leasequeue import db
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.models import Job
from tests.model.comparison import TICK, Comparison, agrees, differences
from tests.model.documented_races import DEADLOCK, endings, possible_ways
from tests.model.driver import WORKER, Driver, rows_of
from tests.model.random_calls import CALLERS, FEATURES, WORKERS, RandomCalls
from tests.model.reference import Call, Model, call
from tests.support.interleavings import Actor, own_clocks, run_in_turns

# Seconds for which a dispatch polls for a locked row before it gives up on a count or a mark.
SHORT_WAIT = 0.25
# A poll that starts nothing may still have recovered a job, or moved a waiting line.
MAX_EMPTY_POLLS = 4
CHECK = call("check_followers")


class Scene(NamedTuple):
    """The calls that lead to a state, and two calls to make in that state at once.

    Followers are checked after each call of `setup`, unless it is the last one and a settle.
    """

    setup: list[Call]
    first: Call
    second: Call


class Disagreement(AssertionError):
    """Two calls ended in a way that is not allowed."""


@contextmanager
def two_actors():
    actors = [Actor(name, _is_hidden_from_others) for name in ("first", "second")]
    try:
        with own_clocks():
            yield actors
    finally:
        for actor in actors:
            actor.close()


def _is_hidden_from_others(sql):
    """On SQLite, every stop under the write lock is the same to a rival as that at the commit."""
    return connection.vendor == "sqlite" and not connection.autocommit


class _RacingDriver(Driver):
    def claim(self, token, queues, limit=1, alone=False):
        """Claim as Driver does, but give up on jobs that are due and stay locked."""
        selection, jobs = QueueSelection(tuple(queues)), []
        Job.objects.call_forgotten()
        empty_polls = 0
        while len(jobs) < limit and empty_polls < MAX_EMPTY_POLLS:
            done = Job.objects.claim(
                selection, limit - len(jobs), UUID(int=token), WORKER, alone=alone
            )
            jobs += done.jobs
            empty_polls = 0 if done.jobs else empty_polls + 1
            if done.due_in is None or done.due_in > 0:
                break
        return set(map(self._run, jobs))


class Race:
    """The runs of one scene."""

    def __init__(self, actors, scene):
        self.actors, self.scene = actors, scene
        # The endings that were found to be allowed.
        self._allowed = []
        comparison = Comparison()
        comparison.driver = _RacingDriver()
        _set_up(comparison, scene.setup)
        if found := differences(comparison.driver.rows(), rows_of(comparison.model)):
            raise AssertionError("\n".join([f"After {scene.setup}:", *found]))
        self.model, self._driver = comparison.model, comparison.driver
        self._tables = _read_tables()

    @property
    def calls(self):
        return [self.scene.first, self.scene.second]

    def swap(self):
        """Let the two calls change places."""
        setup, first, second = self.scene
        self.scene, self._allowed = Scene(setup, second, first), []

    def stop_at_each_statement(self):
        """Stop the first call at each statement and commit in turn while the second runs.

        Return the number of stops.
        """
        for stop in count(1):
            schedule = self.run([stop])
            if self.actors[1].now:
                # The second call has polled. Again, with a stop that outlasts its polling.
                self.run([stop], patience=2 * SHORT_WAIT)
            if all(step.actor == "second" for step in schedule[stop:]):
                return stop

    def run(self, turns, patience=0.0):
        """Run the scene once, with turns as for run_in_turns(); return the schedule."""
        _restore_tables(self._tables)
        driver = deepcopy(self._driver)
        calls = [partial(_perform, driver, one) for one in self.calls]
        outcomes, schedule = run_in_turns(self.actors, calls, turns, patience)
        story = partial(self._story, turns, patience, schedule)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise Disagreement(story(f"A call raises {outcome!r}.")) from outcome
        driver.apply(CHECK)
        names = [step.actor for step in schedule]
        may_meet_lock = any(step.may_meet_lock for step in schedule)
        waited_long = any(actor.now > SHORT_WAIT for actor in self.actors)
        possible = possible_ways(names != sorted(names), may_meet_lock, waited_long)
        answers, rows = driver.named(outcomes), driver.rows()
        claim = _claim_of_all(rows)
        ending = answers, rows, claim and driver.apply(claim), possible
        if ending not in self._allowed:
            if problem := self._judge(*ending):
                raise Disagreement(story(problem))
            self._allowed.append(ending)
        return schedule

    def _judge(self, answers, rows, started, possible):
        """Return None if the ending is allowed, or else how it differs from the nearest ones."""
        problems = []
        for expected, model, ways in endings(self.model, self.calls, answers, possible):
            found = differences(rows, rows_of(model))
            for one, real, its in zip(self.calls, answers, expected, strict=True):
                if not _agrees(one, real, its, model):
                    found.append(f"{one.verb} answers {real}, and the model {its}.")
            if not found and (claim := _claim_of_all(rows)):
                its = model.claim(**claim.arguments, started=started)
                if started != its:
                    found.append(
                        f"The next claim starts {started}, in the model {its}."
                    )
            if not found:
                return None
            problems.append((found, sorted(way.name for way in ways)))
        nearest = min(problems, key=lambda problem: len(problem[0]))
        lines = [f"The answers are {answers}."]
        plain = [found for found, ways in problems if not ways]
        for title, found in zip(["In this order", "Reversed"], plain, strict=False):
            lines += [f"{title}:", *(f"  {line}" for line in found)]
        if nearest[1]:
            lines += [f"With {nearest[1]}:", *(f"  {line}" for line in nearest[0])]
        return "\n".join(lines)

    def _story(self, turns, patience, schedule, problem):
        steps = [f"  {name}: {_shortened(what)}" for name, what, _ in schedule]
        run = f"{self.scene}, {turns=}, {patience=}"
        return "\n".join([run, problem, "The statements:", *steps])


def _set_up(queue, calls):
    """Make the calls to a Model or a Comparison, as Comparison.step() does."""
    for number, one in enumerate(calls, 1):
        queue.apply(one)
        if number < len(calls) or one.verb != "settle":
            queue.apply(CHECK)
        queue.apply(call("sleep", seconds=TICK))


def _after(calls):
    model = Model(connection.vendor)
    _set_up(model, calls)
    return model


def _read_tables():
    """Return the rows of the queue's tables: restoring them is faster than repeating the setup."""
    tables = []
    with connection.cursor() as cursor:
        for model in apps.get_app_config("leasequeue").get_models():
            fields = model._meta.concrete_fields
            columns = ", ".join(connection.ops.quote_name(one.column) for one in fields)
            cursor.execute(f"SELECT {columns} FROM {model._meta.db_table}")
            tables.append((model._meta.db_table, columns, cursor.fetchall()))
    return tables


def _restore_tables(tables):
    with transaction.atomic(), connection.cursor() as cursor:
        for table, columns, rows in tables:
            cursor.execute(f"DELETE FROM {table}")
            for row in rows:
                values = ", ".join(["%s"] * len(row))
                cursor.execute(
                    f"INSERT INTO {table} ({columns}) VALUES ({values})", row
                )


def _claim_of_all(rows):
    """Return a claim that shows a slot that was lost or given twice; None without limited jobs."""
    limited = [row for row in rows.values() if row["limits"]]
    if not any(row["status"] == "pending" for row in limited):
        return None
    queues = sorted({row["queue"] for row in rows.values()})
    return call("claim", token=999, queues=queues, limit=100)


def _perform(driver, call_):
    try:
        return driver.perform(call_)
    except OperationalError as error:
        if call_.verb == "atomic" and db.is_transient(error, connection):
            return DEADLOCK
        raise


def _agrees(call_, real, expected, model):
    if DEADLOCK in (real, expected):
        return real == expected
    return agrees(call_, real, expected, model)


def _shortened(statement):
    words = " ".join(statement.split())
    for noise in ('"', "`", "leasequeue_job.", "leasequeue_"):
        words = words.replace(noise, "")
    return words if len(words) < 200 else f"{words[:90]} ... {words[-100:]}"


# --- Random scenes

# One row's why() is many reads, and promises nothing about a row that changes meanwhile.
_RACING_VERBS = CALLERS | WORKERS | {"sleep": 0, "why": 0, "prune": 3, "remove": 3}


class _SeededCalls(RandomCalls):
    """RandomCalls that draws from a random.Random instead of from Hypothesis."""

    def _one_of(self, choices):
        return self._draw.choice(choices)

    def _maybe(self, times=1, out_of=2):
        return self._draw.randrange(out_of) < times


def random_scene(random):
    """Return a scene whose two calls give different endings in their two orders."""
    while True:
        calls = _SeededCalls(random.sample(list(FEATURES), random.randint(1, 4)))
        setup = []
        for _ in range(random.randint(1, 8)):
            model = _after(setup)
            model.check_followers()
            if not _leaves_a_choice(model, one := calls.next(random, model)):
                setup.append(one)
        model = _after(setup)
        for _ in range(20):
            # Neither call may name a job that the other adds.
            known = list(calls._added)
            pair = []
            for _ in range(2):
                pair.append(calls.next(random, model, _RACING_VERBS))
                calls._added = list(known)
            if random.random() < 0.2:
                pair[1] = CHECK
            if _is_race(model, pair):
                return Scene(setup, *pair)


def _leaves_a_choice(model, call_):
    """Whether the real queue may start other jobs than the model, which later calls would name."""
    if call_.verb != "claim":
        return False
    fewest = deepcopy(model).claim(**call_.arguments, started=set())
    return fewest != deepcopy(model).apply(call_)


def _is_race(model, pair):
    if any(f"call('{verb}'" in repr(pair) for verb in ("sleep", "why")):
        return False
    found = []
    for order in ([0, 1], [1, 0]):
        copy = deepcopy(model)
        try:
            answers = {number: copy.apply(pair[number]) for number in order}
        except KeyError:  # both end the same run
            return False
        copy.check_followers()
        found.append((answers, rows_of(copy)))
    return found[0] != found[1]
