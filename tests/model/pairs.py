"""Run two calls on two connections, pausing one at each statement, and check the end state.

The end state consists of both results, all rows, and the jobs that a subsequent claim
starts. It must match the reference model running the two calls in either order, or
differ from that only by the races listed in documented_races.py.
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
from django_leasequeue.models import Job
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests.model.comparison import (
    SECONDS_PER_STEP,
    Comparison,
    agrees,
    describe_differences,
)
from tests.model.documented_races import DEADLOCK, allowed_end_states, possible_races
from tests.model.driver import WORKER_NAME, Driver, get_model_controls, get_model_rows
from tests.model.random_calls import (
    CALLER_WEIGHTS,
    FEATURES,
    WORKER_WEIGHTS,
    SeededCalls,
)
from tests.model.reference import Call, Model, call
from tests.support.interleavings import Actor, fake_actor_clocks, run_in_turns

# Seconds that a dispatch polls a locked row before it gives up counting a duplicate or
# marking a job as superseded.
LOCK_POLL_SECONDS = 0.25
# A poll that starts no job may still have recovered a job or advanced a waiting line,
# so polling continues up to this many times.
MAX_EMPTY_POLLS = 4
CHECK_FOLLOWERS = call("check_followers")


class Scenario(NamedTuple):
    """Setup calls that create a state, and two calls to run concurrently in that state.

    Followers are checked after each setup call, except after a final settle call.
    """

    setup: list[Call]
    first: Call
    second: Call


class ModelMismatch(AssertionError):
    """Two concurrent calls produced an end state that the specification doesn't allow."""


@contextmanager
def two_actors():
    actors = [Actor(name, _is_hidden_from_others) for name in ("first", "second")]
    try:
        with fake_actor_clocks():
            yield actors
    finally:
        for actor in actors:
            actor.close()


def _is_hidden_from_others(sql):
    """Return whether pausing before this statement can be skipped.

    While a connection holds SQLite's write lock, the other connection can't distinguish
    any pause from a pause at the commit.
    """
    return connection.vendor == "sqlite" and not connection.autocommit


class _RacingDriver(Driver):
    def claim(self, token, queues, limit=1, alone=False):
        """Claim like Driver.claim(), but give up on due jobs that stay locked instead
        of failing.
        """
        selection, jobs = QueueSelection(tuple(queues)), []
        Job.objects.call_forgotten()
        empty_polls = 0
        while len(jobs) < limit and empty_polls < MAX_EMPTY_POLLS:
            result = Job.objects.claim(
                selection, limit - len(jobs), UUID(int=token), WORKER_NAME, alone=alone
            )
            jobs += result.jobs
            empty_polls = 0 if result.jobs else empty_polls + 1
            if result.seconds_until_due is None or result.seconds_until_due > 0:
                break
        return set(map(self._record_run, jobs))


class ScenarioRunner:
    """Runs one scenario repeatedly, with different interleavings of its two calls."""

    def __init__(self, actors, scenario):
        self.actors, self.scenario = actors, scenario
        # Caches the end states that have already been verified.
        self._verified_end_states = []
        comparison = Comparison()
        comparison.driver = _RacingDriver()
        _set_up(comparison, scenario.setup)
        if mismatches := describe_differences(
            comparison.driver.rows(), get_model_rows(comparison.model)
        ):
            raise AssertionError("\n".join([f"After {scenario.setup}:", *mismatches]))
        self.model, self._driver = comparison.model, comparison.driver
        self._tables = _read_tables()

    @property
    def calls(self):
        return [self.scenario.first, self.scenario.second]

    def swap(self):
        """Swap the scenario's first and second call."""
        setup, first, second = self.scenario
        self.scenario, self._verified_end_states = Scenario(setup, second, first), []

    def pause_at_each_statement(self):
        """Pause the first call at each of its statements and commits in turn while the second runs.

        Return the number of pause points.
        """
        for stop in count(1):
            schedule = self.run([stop])
            if self.actors[1].now:
                # The second call polled for a lock. Run again with a pause that
                # outlasts its polling.
                self.run([stop], patience=2 * LOCK_POLL_SECONDS)
            if all(step.actor == "second" for step in schedule[stop:]):
                return stop

    def run(self, turns, patience=0.0):
        """Run the scenario once and return the executed steps. See run_in_turns() for `turns`."""
        _restore_tables(self._tables)
        driver = deepcopy(self._driver)
        calls = [partial(_perform, driver, call_) for call_ in self.calls]
        outcomes, schedule = run_in_turns(self.actors, calls, turns, patience)
        format_failure = partial(self._format_failure, turns, patience, schedule)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise ModelMismatch(
                    format_failure(f"A call raises {outcome!r}.")
                ) from outcome
        driver.apply(CHECK_FOLLOWERS)
        names = [step.actor for step in schedule]
        may_meet_lock = any(step.may_meet_lock for step in schedule)
        waited_long = any(actor.now > LOCK_POLL_SECONDS for actor in self.actors)
        possible = possible_races(names != sorted(names), may_meet_lock, waited_long)
        results, rows = driver.replace_ids(outcomes), driver.rows()
        claim = _build_claim_for_all_jobs(rows)
        controls = driver.controls()
        end_state = results, rows, controls, claim and driver.apply(claim), possible
        if end_state not in self._verified_end_states:
            if problem := self._check_end_state(*end_state):
                raise ModelMismatch(format_failure(problem))
            self._verified_end_states.append(end_state)
        return schedule

    def _check_end_state(self, results, rows, controls, started, possible):
        """Return None if the end state is allowed, otherwise how it differs from the
        closest ones.
        """
        problems = []
        for expected, model, races in allowed_end_states(
            self.model, self.calls, results, possible
        ):
            mismatches = describe_differences(rows, get_model_rows(model))
            if controls != (model_controls := get_model_controls(model)):
                mismatches.append(
                    f"Pauses and overrides are {controls}, in the model {model_controls}."
                )
            for call_, real, model_result in zip(
                self.calls, results, expected, strict=True
            ):
                if not _results_or_deadlocks_agree(call_, real, model_result, model):
                    mismatches.append(
                        f"{call_.operation} answers {real}, and the model {model_result}."
                    )
            if not mismatches and (claim := _build_claim_for_all_jobs(rows)):
                model_result = model.claim(**claim.arguments, started=started)
                if started != model_result:
                    mismatches.append(
                        f"The next claim starts {started}, in the model {model_result}."
                    )
            if not mismatches:
                return None
            problems.append((mismatches, sorted(race.name for race in races)))
        nearest = min(problems, key=lambda problem: len(problem[0]))
        lines = [f"The answers are {results}."]
        sequential_mismatches = [
            mismatches for mismatches, races in problems if not races
        ]
        for title, mismatches in zip(
            ["In this order", "Reversed"], sequential_mismatches, strict=False
        ):
            lines += [f"{title}:", *(f"  {line}" for line in mismatches)]
        if nearest[1]:
            lines += [f"With {nearest[1]}:", *(f"  {line}" for line in nearest[0])]
        return "\n".join(lines)

    def _format_failure(self, turns, patience, schedule, problem):
        steps = [f"  {name}: {_abbreviate_sql(what)}" for name, what, _ in schedule]
        run = f"{self.scenario}, {turns=}, {patience=}"
        return "\n".join([run, problem, "The statements:", *steps])


def _set_up(queue, calls):
    """Apply the setup calls to a Model or a Comparison, in the same way as Comparison.step()."""
    for number, call_ in enumerate(calls, 1):
        queue.apply(call_)
        if number < len(calls) or call_.operation != "settle":
            queue.apply(CHECK_FOLLOWERS)
        queue.apply(call("sleep", seconds=SECONDS_PER_STEP))


def _build_model(calls):
    model = Model(connection.vendor)
    _set_up(model, calls)
    return model


def _read_tables():
    """Return the rows of the queue's tables. Restoring them is faster than repeating the setup."""
    tables = []
    with connection.cursor() as cursor:
        for model in apps.get_app_config("leasequeue").get_models():
            fields = model._meta.concrete_fields
            columns = ", ".join(
                connection.ops.quote_name(field.column) for field in fields
            )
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


def _build_claim_for_all_jobs(rows):
    """Return a call that claims every job, to reveal a leaked or doubly assigned slot.

    Return None if no pending job has a limit.
    """
    limited = [row for row in rows.values() if row["limits"]]
    if not any(row["status"] == "pending" for row in limited):
        return None
    queues = sorted({row["queue"] for row in rows.values()})
    return call("claim", token=999, queues=queues, limit=100)


def _perform(driver, call_):
    try:
        return driver.perform(call_)
    except OperationalError as error:
        if call_.operation == "atomic" and db.is_transient(error, connection):
            return DEADLOCK
        raise


def _results_or_deadlocks_agree(call_, real, expected, model):
    if DEADLOCK in (real, expected):
        return real == expected
    return agrees(call_, real, expected, model)


def _abbreviate_sql(statement):
    sql = " ".join(statement.split())
    for noise in ('"', "`", "leasequeue_job.", "leasequeue_"):
        sql = sql.replace(noise, "")
    return sql if len(sql) < 200 else f"{sql[:90]} ... {sql[-100:]}"


# --- Random scenarios

# why() is excluded because it runs several queries, and guarantees nothing about a row
# that changes in between. A loop is excluded because it stores each batch by itself.
_CONCURRENT_OPERATION_WEIGHTS = (
    CALLER_WEIGHTS
    | WORKER_WEIGHTS
    | {"sleep": 0, "why": 0, "context_each": 0, "prune": 3, "remove": 3}
)


def random_scenario(random):
    """Return a random scenario in which the order of the two calls affects the end state."""
    while True:
        calls = SeededCalls(random.sample(list(FEATURES), random.randint(1, 4)))
        setup = []
        for _ in range(random.randint(1, 8)):
            model = _build_model(setup)
            model.check_followers()
            if not _is_ambiguous_claim(model, call_ := calls.draw_call(random, model)):
                setup.append(call_)
        model = _build_model(setup)
        for _ in range(20):
            # Neither call may refer to a job that the other one adds.
            existing_names = list(calls._added_names)
            pair = []
            for _ in range(2):
                pair.append(
                    calls.draw_call(random, model, _CONCURRENT_OPERATION_WEIGHTS)
                )
                calls._added_names = list(existing_names)
            if random.random() < 0.2:
                pair[1] = CHECK_FOLLOWERS
            if _is_order_dependent(model, pair):
                return Scenario(setup, *pair)


def _is_ambiguous_claim(model, call_):
    """Return whether the call is a claim for which the real queue may pick different jobs.

    Such a claim can't be used for setup, because later calls refer to the jobs that it
    started.
    """
    if call_.operation != "claim":
        return False
    if any(job.turn for job in model.jobs.values()):
        return True
    required_runs = deepcopy(model).claim(**call_.arguments, started=set())
    return required_runs != deepcopy(model).apply(call_)


def _is_order_dependent(model, pair):
    if any(f"call('{operation}'" in repr(pair) for operation in ("sleep", "why")):
        return False
    # The driver's contexts of one run don't know that the other is suspended.
    if all(call_.operation.startswith("context_") for call_ in pair):
        return False
    end_states = []
    for order in ([0, 1], [1, 0]):
        copy = deepcopy(model)
        try:
            results = {number: copy.apply(pair[number]) for number in order}
        except KeyError:  # Both calls end the same run.
            return False
        copy.check_followers()
        end_states.append((results, get_model_rows(copy)))
    return end_states[0] != end_states[1]
