"""Release a job whose program was ended by the SIGTERM that also stops the worker.

Heroku and systemd signal every process. A supervisor stops its children with a message,
so a SIGTERM in a child explains any error of a run that has started a program. A worker
without children gets SIGTERM at every stop, so there the error itself must show it.
"""

import asyncio
import os
import time
from collections.abc import Iterator
from concurrent.futures import BrokenExecutor
from math import inf
from typing import TYPE_CHECKING

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.db.errors import iter_chained_errors
from django_leasequeue.exceptions import JobSuspended, LeaseQueueError, Retry
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.events import WORKER_SHUTDOWN
from django_leasequeue.outcomes import Released
from django_leasequeue.worker.error_redaction import redact_error
from django_leasequeue.worker.log import log_job_message, logger
from django_leasequeue.worker.run.programs import end_programs

if TYPE_CHECKING:
    from django_leasequeue.worker.context import JobContext

# The exit statuses after SIGTERM of most programs, of a shell and of ffmpeg.
_SIGTERM_STATUSES = (-15, 143, 255)
# The program may be signalled first. A run waits this long for the worker's signal, if
# its error does or doesn't show a SIGTERM.
_LONG_WAIT_SECONDS, _SHORT_WAIT_SECONDS = 1.0, 0.1
_POLL_SECONDS = 0.01


class ReleaseOnSigterm:
    """A context manager that replaces an error that SIGTERM has caused with JobSuspended."""

    def __init__(self, context: "JobContext", job: ClaimedJob) -> None:
        self._context, self._job = context, job

    def __enter__(self) -> None: ...

    async def __aenter__(self) -> None: ...

    def __exit__(self, kind: object, error: BaseException | None, _: object) -> None:
        for seconds in () if error is None else self._wait_for_sigterm(error):
            time.sleep(seconds)

    async def __aexit__(
        self, kind: object, error: BaseException | None, _: object
    ) -> None:
        for seconds in () if error is None else self._wait_for_sigterm(error):
            await asyncio.sleep(seconds)

    def _wait_for_sigterm(self, error: BaseException) -> Iterator[float]:
        """Yield the seconds to sleep, and raise JobSuspended if the signal arrives."""
        context, job, stop = self._context, self._job, self._context.stop_state
        if stop is None or stop.pid != os.getpid() or not self._may_release(error):
            return
        if _shows_sigterm(error):
            seconds = _LONG_WAIT_SECONDS
        elif stop.is_child and job.has_programs:
            seconds = _SHORT_WAIT_SECONDS
        else:
            return
        # The wait must not turn the error into a timeout.
        now = clock.now()
        deadline = now + min(seconds, ((context.deadline or inf) - now) / 2)
        while not stop.received_sigterm:
            if clock.now() >= deadline:
                context.error_without_sigterm = error
                return
            yield _POLL_SECONDS
        context.suspension = Released(why=WORKER_SHUTDOWN)
        text = " will be released, since SIGTERM has probably ended its program."
        log_job_message(logger.warning, job, text, error=redact_error(job, error))
        end_programs(job)
        raise JobSuspended(f"Job {job.id} continues in a later run.") from error

    def _may_release(self, error: BaseException) -> bool:
        context = self._context
        limit = context.task.max_recoveries if context.task else None
        return (
            isinstance(error, Exception | SystemExit)
            and (isinstance(error, Retry) or not isinstance(error, LeaseQueueError))
            and error is not context.error_without_sigterm
            and not (context.suspension or context.step_error or context.has_ended)
            and not (context.was_interrupted or context.limit.is_exceeded)
            and (conf.max_recoveries(context.queue) if limit is None else limit) > 0
        )


def _shows_sigterm(error: BaseException) -> bool:
    return any(
        isinstance(one, BrokenExecutor)
        or vars(one).get("returncode") in _SIGTERM_STATUSES
        for one in iter_chained_errors(error)
    )
