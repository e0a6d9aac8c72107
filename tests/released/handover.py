"""Run jobs partly in one version and partly in another, and report what they have done.

Each process of tests/crash/test_released_steps.py calls run_stage(). A file passes the
trials from one process to the next.
"""

import json
import logging
import math
import os
import warnings
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from unittest import mock

from django_leasequeue import testing
from django_leasequeue.models import Job
from django_leasequeue.testing.run_jobs import InlineWorker, QueueSelection

# Longer than any sleep or backoff of the tasks.
SECONDS_BETWEEN_RUNS = 3600
MAX_RUNS = 20
_calls: list[str] = []


def call(name, failing=(), error=OSError):
    """Stand in for a library. The first call of each name in `failing` raises the error."""
    _calls.append(name)
    if name in failing and _calls.count(name) == 1:
        raise error(name)
    return name


@dataclass
class Trial:
    """A job, the fault that it meets, and what it has done so far."""

    task: str
    #: A fault and its point, such as "crash b", or "" for none.
    fault: str = ""
    max_attempts: int = 3
    #: How the job is resumed after its first failure.
    keep_steps: bool = True
    #: The task that replaces `task` when the other version takes over.
    deployed_task: str | None = None
    job_id: int | None = None
    has_met_fault: bool = False
    calls: list[str] = field(default_factory=list)
    #: The version and the outcome of each run.
    versions: list[str] = field(default_factory=list)
    outcomes: list[str] = field(default_factory=list)
    #: The job's state, once it has ended.
    ending: dict | None = None

    def run(self, count=MAX_RUNS):
        """Run the job until it ends, but at most `count` times."""
        if self.job_id is None:
            dispatched = Job.objects.dispatch(self.task, max_attempts=self.max_attempts)
            self.job_id = dispatched.job.pk
        elif self.deployed_task:
            Job.objects.filter(pk=self.job_id).update(task=self.deployed_task)
        _calls[:] = self.calls
        for _ in range(count):
            with testing.moving_clock() as clock:
                clock.move(SECONDS_BETWEEN_RUNS * len(self.outcomes))
                job = self._run_once()
            if job.status == "succeeded" or self.outcomes.count("failed") == 2:
                self.ending = {
                    "status": job.status,
                    "result": job.result,
                    "attempts": job.attempts,
                    "errors": [error["exception_class"] for error in job.errors or ()],
                }
                break
        self.calls = [*_calls]
        return self

    def _run_once(self):
        if self.outcomes[-1:] == ["failed"]:
            Job.objects.get(pk=self.job_id).resume(keep_steps=self.keep_steps)
        # run_jobs() would also run the other jobs, and continue a released job at once.
        worker = InlineWorker("default", QueueSelection.parse("default", ""))
        stack, fault = ExitStack(), None
        if self.fault and not self.has_met_fault:
            kind, point = self.fault.split()
            simulate = getattr(testing, f"simulate_{kind}")
            fault = stack.enter_context(simulate(after=point))
        worker.run(worker.claim(self.job_id))
        with suppress(AssertionError):  # Only a later run may reach the fault's point.
            stack.close()
        self.has_met_fault |= bool(fault and fault.happened)
        [run] = worker.runs
        self.versions.append(os.environ["LEASEQUEUE_TEST_VERSION"])
        self.outcomes.append(run.word)
        return run.job


def read_trials(path):
    """Return the trials that the stages have stored."""
    text = Path(path).read_text() if Path(path).exists() else "[]"
    return [Trial(**values) for values in json.loads(text)]


# What a crash repeats would otherwise depend on the machine's speed.
@mock.patch("django_leasequeue.steps.run.loops.SAVE_INTERVAL_SECONDS", math.inf)
def run_stage(path, cases=()):
    """Finish the jobs that the last stage has left, and start those of `cases`.

    A case has the arguments of a Trial. One of its jobs runs to its end. Another is left
    after the first run, a third after the second run, and so on.
    """
    logging.disable()
    warnings.simplefilter("ignore")
    trials = [trial if trial.ending else trial.run() for trial in read_trials(path)]
    for case in cases:
        trials.append(whole := Trial(**case).run())
        trials += [Trial(**case).run(count) for count in range(1, len(whole.outcomes))]
    Path(path).write_text(json.dumps([asdict(trial) for trial in trials]))
