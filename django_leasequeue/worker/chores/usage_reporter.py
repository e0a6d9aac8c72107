"""Report how many of a child process's threads are busy, for its Worker row."""

from collections.abc import Callable

from django_leasequeue.jobs.thread_usage import ThreadUsage
from django_leasequeue.worker.chores.chore import Chore

_SAMPLE_INTERVAL_SECONDS = 1.0


class UsageReporter(Chore):
    """Calls `measure()` every second, and passes each changed result to `report()`.

    The worker loop can't take these samples. It wakes up when a thread has become free,
    so it would never see that all threads are busy with short jobs. A sample can't
    block, so the DeadlineThread takes it.
    """

    def __init__(
        self, measure: Callable[[], ThreadUsage], report: Callable[[ThreadUsage], None]
    ) -> None:
        super().__init__(self._report_if_changed, _SAMPLE_INTERVAL_SECONDS)
        self._measure, self._report = measure, report
        self._reported_usage: ThreadUsage | None = None

    def check(self) -> float:
        """Take a sample, and return the time of the next one."""
        self.run()
        return self._due_at

    def _report_if_changed(self) -> None:
        """Measure the usage, and report it unless it equals the last report."""
        usage = self._measure()
        if usage != self._reported_usage:
            self._reported_usage = usage
            self._report(usage)
