"""Runs scheduler processes and checks the jobs that they created."""

import random
import subprocess
import sys
import time
from datetime import timedelta
from statistics import median

from benchmarks.harness.database import ROOT
from django_leasequeue import clock

SECOND = timedelta(seconds=1)


class SchedulerProcesses:
    """A set of `count` scheduler processes with the environment `env`. `close()` stops them."""

    def __init__(self, count, env):
        self._env = env
        self._processes = [self._start() for _ in range(count)]
        self.killed = 0

    def _start(self):
        return subprocess.Popen(
            [sys.executable, "-m", "benchmarks.ticking.process"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=ROOT,
            env=self._env,
        )

    def wait_until_ticking(self):
        """Wait until every process has started its scheduler."""
        for process in self._processes:
            assert process.stdout.readline(), (
                "A process exited before its scheduler started."
            )

    def run(self, seconds, kill_every=None, *, replace_killed=True):
        """Run for `seconds`, killing a random process about every `kill_every` seconds.

        If `replace_killed` is true, each killed process is replaced. Otherwise the last
        one is spared.
        """
        deadline = clock.now() + seconds
        while (remaining := deadline - clock.now()) > 0:
            if kill_every is None:
                time.sleep(remaining)
                return
            time.sleep(min(remaining, random.uniform(0, 2 * kill_every)))
            if not replace_killed and len(self._processes) == 1:
                return
            self._kill(random.randrange(len(self._processes)))
            if replace_killed:
                self._processes.append(self._start())

    def _kill(self, index):
        process = self._processes.pop(index)
        process.kill()
        self._wait_for_exit(process)
        self.killed += 1

    def close(self):
        """Stop the processes gracefully and wait for them to exit."""
        for process in self._processes:
            process.stdin.close()
        for process in self._processes:
            self._wait_for_exit(process)

    def _wait_for_exit(self, process):
        process.wait(180)
        process.stdin.close()
        process.stdout.close()


def check_ticks(schedule, jobs, startup_seconds=0.0):
    """Check the jobs of a one-second schedule. Return (problems, (median delay, max delay)).

    `jobs` holds the (tick, created_at) of all the schedule's jobs. The delays leave out
    the first `startup_seconds`, during which the processes start.
    """
    first = schedule.created_at.replace(microsecond=0) + SECOND
    number = (schedule.last_tick - first) // SECOND + 1
    expected = [first + n * SECOND for n in range(number)]
    ticks = sorted(tick for tick, _ in jobs)
    problems = []
    if len(set(ticks)) < len(ticks):
        problems.append(f"{len(ticks) - len(set(ticks))} ticks have two jobs.")
    if set(expected) != set(ticks):
        problems.append(f"Missing or unexpected ticks: {set(expected) ^ set(ticks)}.")
    if schedule.fired != len(ticks):
        problems.append(
            f"The schedule counted {schedule.fired} jobs, but {len(ticks)} exist."
        )
    started = first + timedelta(seconds=startup_seconds)
    late = sorted(
        (created_at - tick).total_seconds()
        for tick, created_at in jobs
        if tick > started
    )
    return problems, (median(late), late[-1]) if late else (0, 0)
