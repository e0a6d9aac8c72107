"""Run jobs by an executor without the rest of a worker."""

from functools import partial

from django_leasequeue.worker.child.executor import Executor
from django_leasequeue.worker.child.runs import HeldRuns
from django_leasequeue.worker.database import DatabaseReach
from django_leasequeue.worker.stopping import Stop
from tests.support.helpers import eventually
from tests.support.job_rows import claim
from tests.support.workers import options


class Working:
    """Runs an executor of one thread, and notes what became of its jobs."""

    is_supervised = False

    def __init__(self, most_held=None, **given):
        self.words, self.lines, self.running, self.wakes = {}, {}, HeldRuns(), []
        self.stop = Stop(lambda: None)
        given = options(**{"threads": 1, "async_tasks": 1, **given})
        self.reach = DatabaseReach("default")
        wake = partial(self.wakes.append, 1)
        self.most_held = most_held or given.most_held
        self.executor = Executor(given, self, self.running, self.stop, wake, self.reach)

    def finished(self, token, ids, word):
        self.words |= dict.fromkeys(ids, word)

    def started(self, job, line):
        self.lines[job.id] = line

    def began(self, job, task, deadline):
        pass

    def ended(self, job):
        pass

    def word(self, job):
        return eventually(lambda: self.words.get(job.id))

    def start_all(self):
        jobs = claim()
        self.executor.start(jobs)
        return jobs
