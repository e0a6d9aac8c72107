"""Store the progress of running tasks from a separate thread.

The thread has its own connection, so progress is visible before an atomic task commits, and a
coroutine never waits for the database.
"""

import threading

from django.db import connections

from django_leasequeue import clock, db
from django_leasequeue.jobs.lease_guard import own_row
from django_leasequeue.models import Job
from django_leasequeue.worker.child.runs import Run
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.statement_timeout import TimeLimit
from django_leasequeue.worker.threads import essential_thread

# Seconds between two rounds of writes.
_EVERY = 1.0


class ProgressWriter:
    """Stores the newest progress of each run on `database`, at most once a second.

    What was reported in between is skipped, and a failure is only logged, since the next report
    comes. The last one, if it is not written by the run's end, is stored with the outcome. The
    thread starts with the first report.
    """

    def __init__(self, database: str) -> None:
        self._database, self._bounded = database, TimeLimit(database)
        self._lock = threading.Lock()
        self._newest: dict[Run, str] = {}
        self._has_news, self._closing = threading.Event(), threading.Event()
        self._thread: threading.Thread | None = None

    def put(self, run: Run, text: str) -> None:
        """Have a run's progress stored, a JSON text. Never waits."""
        with self._lock:
            self._newest[run] = run.job.unstored_progress = text
            if self._thread is None:
                self._thread = essential_thread(self._work, name="leasequeue-progress")
                self._thread.start()
        self._has_news.set()

    def close(self, seconds: float) -> None:
        """End the thread. Progress that is not stored by then is stored with the outcomes."""
        self._closing.set()
        self._has_news.set()
        if self._thread is not None:
            self._thread.join(seconds)

    def _work(self) -> None:
        try:
            while True:
                self._has_news.wait()
                if self._closing.is_set():
                    return
                self._has_news.clear()
                written_at = clock.now()
                self._write()
                self._closing.wait(max(written_at + _EVERY - clock.now(), 0))
        finally:
            connections.close_all()

    def _write(self) -> None:
        with self._lock:
            newest, self._newest = self._newest, {}
        for run, text in newest.items():
            if run.closed:
                continue
            try:
                with self._bounded:
                    jobs = Job.objects.using(self._database)
                    is_held = jobs.progress(run.job, text)
                    # One that is past may still be renewed, by a transaction of the run itself.
                    is_own = is_held or own_row(jobs, run.job).exists()
            except Exception as error:
                logger.debug("Could not store progress: %s", error)
                connection = connections[self._database]
                if not db.is_transient(error, connection):
                    connection.close()
                continue
            if is_held:
                with self._lock:
                    if run.job.unstored_progress is text:
                        run.job.unstored_progress = None
            elif not is_own and not run.closed:
                run.context.lose("the job no longer belongs to this worker")
