"""Make the calls of the reference model to the real queue, and read back what the model has.

Each verb of reference.Model has a method here, with the same arguments and answers. A Driver may
be shared by threads: each uses its own connection, and all see the driver's clock.
"""

import json
import re
from collections import defaultdict
from contextlib import contextmanager
from copy import copy
from datetime import UTC, datetime, timedelta
from uuid import UUID

from django.apps import apps
from django.db import connection, transaction
from django.db.models import QuerySet

from django_leasequeue import (
    Concurrency,
    Dedup,
    Group,
    JobSpec,
    Rate,
    chain,
    outcomes,
    task,
)
from django_leasequeue.concurrency import limits_of
from django_leasequeue.exceptions import JobRunAborted, LeaseQueueError, Snooze
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.models import Job, Queue, Step, Worker
from django_leasequeue.states import Blocked
from django_leasequeue.workflows import predecessors
from tests.model import reference
from tests.model.reference import Limit

# The model's time 0.
START = datetime(2040, 1, 1, tzinfo=UTC)
WORKER = "worker"
# The value of the setting LEASEQUEUE.
SETTINGS = {
    "LEASE": reference.LEASE,
    "SAFETY_BUFFER": reference.SAFETY_BUFFER,
    "MAX_ERRORS": reference.MAX_ERRORS,
    "RETENTION": {
        status: {"age": age, "count": count} if count else age
        for status, (age, count) in reference.RETENTION.items()
    },
    "QUEUES": {
        queue: {"CONCURRENCY": limit}
        for queue, limit in reference.QUEUE_CONCURRENCY.items()
    }
    | {
        queue: {"RATE": {"limit": limit, "per": per}}
        for queue, (limit, per) in reference.QUEUE_RATE.items()
    },
    "TASK_MODULES": [__name__],
}
# What db.DatabaseNow is in the SQL of each database.
_NOW = re.compile(r"STATEMENT_TIMESTAMP\(\)|UTC_TIMESTAMP\(6\)|'now'")
_LITERALS = {
    "postgresql": "CAST('{}+00' AS timestamptz)",
    "mysql": "CAST('{}' AS DATETIME(6))",
    "sqlite": "'{}'",
}
# A claim that only moves waiting lines is repeated, as a worker repeats it.
_MAX_POLLS = 20


def register_tasks():
    """Register the model's tasks. Their short names would clash with those of other tests."""

    @task(name="plain")
    def plain(arg):
        pass

    @task(name="fleeting", retention=0)
    def fleeting(arg):
        pass

    @task(
        name="derived",
        dedup=lambda arg: reference.DERIVED_ID.format(arg),
        concurrency=reference.DERIVED_KEY.format("{arg}"),
    )
    def derived(arg):
        pass


class Id(int):
    """The id of a job in an answer, until Driver.named() replaces it with the job's name."""


class Driver:
    """The real queue, emptied. Needs SETTINGS, and a test with `transaction=True`."""

    def __init__(self):
        self.now = 0
        # By name, the instance that the dispatch returned. It outlives the row.
        self.jobs = {}
        # By id. After a rollback, SQLite gives the id to another job.
        self.names = {}
        # ClaimedJob by (id, claims), and the runs that have recorded a step.
        self._runs, self._with_steps = {}, set()
        with transaction.atomic(), connection.cursor() as cursor:
            for model in apps.get_app_config("leasequeue").get_models():
                cursor.execute(f"DELETE FROM {model._meta.db_table}")
            Worker.objects.create(
                name=WORKER,
                host="host",
                pid=1,
                queues=["*"],
                tasks=["plain", "fleeting", "derived"],
                started_at=START,
                last_seen_at=START + timedelta(days=3650),
            )

    def apply(self, call):
        """Make a call, and return the answer as Model.apply() does."""
        return self.named(self.perform(call))

    def perform(self, call):
        """Make a call, and return an answer for named().

        Where two threads dispatch, call named() after both: one may get the other's new job.
        """
        try:
            with self.stopped_clock():
                return getattr(self, call.verb)(**call.arguments)
        except (LeaseQueueError, JobRunAborted, Snooze, ValueError) as error:
            return "raises", type(error).__name__

    def named(self, answer):
        """Return the answer with the names of jobs in place of their ids."""
        if isinstance(answer, dict):
            return {self.named(key): self.named(one) for key, one in answer.items()}
        if isinstance(answer, list | tuple | set):
            return type(answer)(map(self.named, answer))
        return self.names[answer] if isinstance(answer, Id) else answer

    @contextmanager
    def stopped_clock(self):
        """Have this thread's statements read `self.now` as the database's time.

        Unlike testing.moving_clock(), no real time passes, so stored times equal the model's.
        """

        def replace_now(execute, sql, params, many, context):
            text = f"{_datetime(self.now):%Y-%m-%d %H:%M:%S}"
            literal = _LITERALS[connection.vendor].format(text)
            return execute(_NOW.sub(literal, str(sql)), params, many, context)

        with connection.execute_wrapper(replace_now):
            yield

    def sleep(self, seconds):
        self.now += seconds

    def atomic(self, calls, commit=True):
        with transaction.atomic():
            # At once, since a later dispatch may get an id that a savepoint has rolled back.
            answers = [self._name_known(self.perform(one)) for one in calls]
            transaction.set_rollback(not commit)
        return answers

    def _name_known(self, answer):
        try:
            return self.named(answer)
        except KeyError:  # another thread has yet to return from its dispatch
            return answer

    # --- Dispatching

    def dispatch(self, **spec):
        done = Job.objects.dispatch(**self._spec({}, **spec)._asdict())
        return self._remember([spec], [done])[0]

    def dispatch_many(self, specs):
        made = {}
        for spec in specs:
            made[spec["name"]] = self._spec(made, **spec)
        return self._remember(specs, Job.objects.dispatch_many(made.values()))

    def chain(self, stages):
        made = [[self._spec({}, **spec) for spec in stage] for stage in stages]
        done = Job.objects.dispatch_many(chain(*made))
        return self._remember([spec for stage in stages for spec in stage], done)

    def _spec(self, earlier, name, task="plain", arg=0, supersedes=False, **options):
        def followed(one):
            return Group(one) if isinstance(one, str) else (self.jobs | earlier)[one]

        if "run_at" in options:
            options["run_at"] = _datetime(options["run_at"])
        if "expires_at" in options:
            options["expires"] = _datetime(options.pop("expires_at"))
        if "dedup" in options:
            options["dedup"] = Dedup(**options["dedup"])
        if "after" in options:
            options["after"] = [followed(one) for one in options["after"]]
        if "concurrency" in options or supersedes:
            options["concurrency"] = [
                Concurrency(key, limit=limit, supersedes=supersedes and not index)
                for index, (key, limit) in enumerate(options["concurrency"])
            ]
        if "rate" in options:
            options["rate"] = [
                Rate(k, limit, per=per) for k, limit, per in options["rate"]
            ]
        return JobSpec(task, [arg], **options)

    def _remember(self, specs, dispatches):
        for spec, (job, outcome) in zip(specs, dispatches, strict=True):
            if outcome == "added":
                self.jobs[spec["name"]], self.names[job.pk] = job, spec["name"]
        return [(Id(job.pk), outcome.value) for job, outcome in dispatches]

    # --- Managing jobs

    def _ids(self, names):
        return [pk for pk, name in list(self.names.items()) if name in names]

    def _chosen(self, names):
        return Job.objects.filter(pk__in=self._ids(names))

    def cancel(self, jobs):
        return _sorted_ids(self._chosen(jobs).cancel())

    def retry(self, jobs):
        return _sorted_ids(self._chosen(jobs).retry())

    def run_now(self, jobs):
        return _sorted_ids(self._chosen(jobs).run_now())

    def change(self, jobs, **values):
        if "arg" in values:
            values["args"] = [values.pop("arg")]
        if "run_at" in values:
            values["run_at"] = _datetime(values["run_at"])
        return _sorted_ids(self._chosen(jobs).change(**values))

    def force_release(self, jobs, claims=None):
        by_id = claims and {pk: claims[self.names[pk]] for pk in self._ids(claims)}
        return _sorted_ids(self._chosen(jobs).force_release(by_id))

    def remove(self, jobs):
        return _sorted_ids(self._chosen(jobs).remove())

    def prune(self, **options):
        removed = dict(Job.objects.prune(**options))
        Job.objects.prune_slots()
        return removed

    def pause(self, queue):
        return Queue.objects.pause(queue)

    def resume(self, queue):
        return Queue.objects.resume(queue)

    # --- Methods of one Job, and questions

    def job_cancel(self, job):
        return self.jobs[job].cancel()

    def job_retry(self, job):
        return self.jobs[job].retry()

    def job_wait(self, job):
        return self.jobs[job].wait(timeout=0)

    def wait(self, jobs):
        counts = self._chosen(jobs).wait(timeout=0)
        return {status.value: count for status, count in counts.items() if count}

    def why(self, job):
        causes = self.jobs[job].why()
        # A job that is still marked as blocked, though a slot is free, waits for its turn.
        return {
            "in_line"
            if cause.kind == "blocked" and len(cause.data["jobs"]) < cause.data["limit"]
            else cause.kind.value
            for cause in causes
        }

    # --- Workers

    def claim(self, token, queues, limit=1, alone=False):
        selection, jobs = QueueSelection(tuple(queues)), []
        Job.objects.call_forgotten()
        for _ in range(_MAX_POLLS):
            done = Job.objects.claim(
                selection, limit - len(jobs), UUID(int=token), WORKER, alone=alone
            )
            jobs += done.jobs
            if len(jobs) == limit or done.due_in is None or done.due_in > 0:
                return set(map(self._run, jobs))
        raise AssertionError("Each claim reports that more is due, and gets nothing.")

    def claim_job(self, token, job):
        for pk in self._ids([job]):
            claimed = Job.objects.claim_job(pk, UUID(int=token), WORKER)
            return claimed and self._run(claimed)
        return None

    def _run(self, claimed):
        self._runs[claimed.fence] = claimed
        return Id(claimed.id), claimed.claims

    def _claimed(self, run):
        return self._runs[self.jobs[run[0]].pk, run[1]]

    def renew(self, token):
        return _sorted_ids(Job.objects.renew(UUID(int=token)))

    def cancel_requested(self, token):
        found = Job.objects.cancel_requested([UUID(int=token)])
        return {Id(pk) for ids in found.values() for pk in ids}

    def progress(self, run, value):
        return Job.objects.progress(self._claimed(run), json.dumps(value))

    def record_step(self, run, step):
        claimed, first = self._claimed(run), run not in self._with_steps
        claimed.has_steps = True
        if not Job.objects.record_step(claimed, step, "null", 0.0, first=first):
            return "busy"
        self._with_steps.add(run)
        return None

    def predecessors(self, run):
        found = predecessors.predecessors(QuerySet(Job), self._claimed(run).id)
        return [(one.id and Id(one.id), one.status, one.result) for one in found]

    def settle(self, outcomes):
        finished = [(self._claimed(run), self._outcome(*how)) for run, *how in outcomes]
        return [done.verdict.value for done in Job.objects.settle(finished)]

    def _outcome(self, name, value):
        at = _datetime(self.now).isoformat()
        error = {"exception_class": "builtins.OSError", "message": "", "at": at}
        match name:
            case "Succeeded" if value is None:
                return outcomes.Succeeded(None, problem="it is not JSON.")
            case "Succeeded":
                return outcomes.Succeeded(json.dumps(value))
            case "Failed":
                return outcomes.Failed(error)
            case "RetryLater":
                return outcomes.RetryLater(timedelta(seconds=value), error)
            case "Snoozed":
                return outcomes.Snoozed(timedelta(seconds=value))
            case "Cancelled":
                return outcomes.Cancelled(value)
            case "Released":
                why = "worker_stops" if value == "stopped" else None
                return outcomes.Released(lost=value == "lost", why=why)

    def release(self, token, how):
        released = Job.objects.release(
            UUID(int=token),
            death="killed by SIGKILL" if how.startswith("died") else None,
            alone=how == "died alone",
            why="worker_stops" if how == "stopped" else None,
        )
        return set(map(Id, released))

    def check_followers(self):
        Job.objects.start_after_groups()

    # --- Rows

    def rows(self):
        """Return the real jobs by name, to compare with rows_of() a model."""
        steps = defaultdict(set)
        for pk, number, name in Step.objects.values_list("job_id", "round", "name"):
            steps[pk, number].add(name)
        return {
            self.names[job.pk]: _comparable(self._read(job, steps[job.pk, job.round]))
            for job in Job.objects.order_by("pk")
        }

    def _read(self, job, steps):
        superseded_by = job.superseded_by
        if job.status == "running":
            assert json.loads(self._runs[job.pk, job.claims].args) == job.args
        return {
            **{name: getattr(job, name) for name in _COLUMNS},
            **{name: _seconds(getattr(job, name)) for name in _TIMES},
            "arg": job.args[0],
            "next_arg": job.next_args and job.next_args[0],
            "errors": len(job.errors),
            "steps": steps,
            "limits": [Limit(*one) for one in limits_of(job)],
            "dedup_ttl": job.dedup_ttl and job.dedup_ttl.total_seconds(),
            "awaits_jobs": job.blocked == Blocked.AWAITS_JOBS,
            "token": job.processing_token and job.processing_token.int,
            "lease_ends": _seconds(job.processing_until),
            "cancel_requested": job.cancel_requested_at is not None,
            "superseded_by": self.names.get(superseded_by, superseded_by),
        }


# Attributes that a real job and a job of the model both have.
_COLUMNS = [
    *("task", "queue", "priority", "max_attempts", "group", "meta", "timeout"),
    *("status", "round", "attempts", "claims", "result", "progress", "after_group"),
    *("dedup_id", "released_dedup_id", "dedup_hold", "suppressed", "rerun"),
    *("concurrency_key", "recoveries", "lost_alone", "suspect"),
]
_TIMES = ["run_at", "expires_at", "finished_at", "dedup_until"]
_CONVERTED = [
    *("arg", "next_arg", "errors", "steps", "limits", "dedup_ttl", "awaits_jobs"),
    *("token", "lease_ends", "cancel_requested", "superseded_by"),
]


def rows_of(model):
    """Return the model's jobs by name, to compare with Driver.rows()."""
    names = [*_COLUMNS, *_TIMES, *_CONVERTED]
    return {
        job.name: _comparable({name: copy(getattr(job, name)) for name in names})
        for job in model.jobs.values()
    }


def _comparable(row):
    """Return the row without the details that the docs leave open."""
    row["errors"] = min(row["errors"], reference.MAX_ERRORS)
    row["limits"] = set(row["limits"])
    if row["status"] not in reference.UNFINISHED:
        # Whether a loss is counted if it ends the job. A retry resets the counts anyway.
        del row["recoveries"], row["lost_alone"], row["suspect"]
    return row


def _sorted_ids(result):
    """Return the fields of a result such as CancelResult that have any jobs."""
    return {
        what: {Id(pk): holder and Id(holder) for pk, holder in ids.items()}
        if isinstance(ids, dict)
        else set(map(Id, ids))
        for what, ids in result._asdict().items()
        if ids
    }


def _datetime(seconds):
    return START + timedelta(seconds=seconds)


def _seconds(moment):
    return None if moment is None else (moment - START).total_seconds()
