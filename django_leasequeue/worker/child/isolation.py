"""Keep the jobs that must run in isolation apart from all other jobs."""

from django_leasequeue.jobs.leases.claim import ClaimResult


class JobIsolationPolicy:
    """Decides whether to claim ordinary jobs next, or a job that must run in isolation.

    An isolated job must be the only job in its process. `mode` says how this process
    treats such jobs:

    - "leave": leave them to another child process.
    - "only": run only isolated jobs.
    - "between": run one between ordinary jobs, when nothing else is running.

    A claim of ordinary jobs reveals whether an isolated job is due. A process that runs
    only one job would learn that too late, so with `check_first` it begins by claiming one.
    """

    def __init__(self, mode: str, *, check_first: bool = False) -> None:
        self._isolation_mode = mode
        self._is_isolated_job_running, self._is_isolated_job_due = False, check_first

    def should_claim_isolated_job(self, held_job_count: int) -> bool | None:
        """Return True to claim an isolated job, False for ordinary jobs, or None for neither.

        `held_job_count` is the number of jobs that this process holds.
        """
        if self._isolation_mode == "leave":
            return False
        if self._isolation_mode == "only":
            # Wait until the previous outcome is stored, since the next job may crash the process.
            return None if held_job_count else True
        if held_job_count:
            # A job that must run alone is either running, or waiting for this process's
            # other jobs to finish. In both cases, claim nothing more.
            return (
                None
                if self._is_isolated_job_running or self._is_isolated_job_due
                else False
            )
        self._is_isolated_job_running = False
        return self._is_isolated_job_due

    def record_claim_result(self, solo: bool, claim: ClaimResult) -> None:
        """Record whether a job that must run alone was just claimed, or is waiting to be.

        `solo` is true if the claim asked for such a job instead of ordinary jobs.
        """
        self._is_isolated_job_running = solo and bool(claim.jobs)
        self._is_isolated_job_due = claim.has_due_isolated_jobs and not (
            solo and not claim.jobs
        )

    def needs_isolated_child_process(self, claim: ClaimResult) -> bool:
        """Return whether the claim saw due jobs that another process must run in isolation."""
        return claim.has_due_isolated_jobs and self._isolation_mode == "leave"
