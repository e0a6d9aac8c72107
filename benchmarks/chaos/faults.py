"""Injects random faults into the workers and the database server."""

import random
import signal
import threading
import time
from collections import Counter

from django.db import Error, connection

from benchmarks.harness.killable import LEASE
from django_leasequeue import clock

# Minimum and maximum seconds between two faults.
FAULT_INTERVAL_SECONDS = (0.5, 3.0)
# Processes are frozen for this many seconds, so that their leases expire.
FREEZE_SECONDS = LEASE + 2
JOB_TABLE = "leasequeue_job"


class FaultInjector:
    """Injects random faults from the thread that calls `run()`; `seed` seeds the choices."""

    def __init__(self, workers, server, seed):
        self._workers, self._server = workers, server
        self._rng = random.Random(seed)
        self.fault_counts = Counter()
        # How many children of each kind were frozen, or killed without their supervisor.
        self.child_counts = Counter()
        self._threads = []
        self._faults = [
            self.kill_child,
            self.kill_supervisor,
            self.freeze,
            self.lock_rows,
        ]
        if server is not None:
            self._faults += [self.cut, self.drop_traffic, self.kill_server]
        if any(worker.preload for worker in workers):
            self._faults.append(self.kill_fork_server)

    def run(self, seconds):
        """Inject faults for `seconds`. Raise AssertionError if a worker exits unexpectedly."""
        deadline, remaining = clock.now() + seconds, []
        while clock.now() < deadline:
            time.sleep(self._rng.uniform(*FAULT_INTERVAL_SECONDS))
            self._check_and_restart_workers()
            if not remaining:
                # Cycle through a shuffled list, so that even a short run has every fault.
                remaining = self._rng.sample(self._faults, len(self._faults))
            fault = remaining.pop()
            if fault(self._rng.choice(self._workers)):
                self.fault_counts[fault.__name__.replace("_", " ")] += 1

    def close(self):
        """Wait for ongoing faults to end, and restart the workers that were killed."""
        for thread in self._threads:
            thread.join(60)
        for worker in self._workers:
            if worker.restart_at is not None:
                worker.start()

    def _check_and_restart_workers(self):
        for worker in self._workers:
            if worker.exited_unexpectedly:
                raise AssertionError(f"Worker {worker.number} exited unexpectedly.")
            if worker.restart_at is not None and worker.restart_at <= clock.now():
                worker.start()

    def _run_later(self, seconds, *actions):
        def act():
            time.sleep(seconds)
            for action in actions:
                action()

        self._run_in_thread(act)

    def _run_in_thread(self, action):
        thread = threading.Thread(target=action, daemon=True)
        thread.start()
        self._threads.append(thread)

    def kill_child(self, worker):
        """Send SIGKILL to one of the worker's child processes."""
        children = worker.children()
        if children:
            self._kill_child(worker, self._rng.choice(children))
        return bool(children)

    def _kill_child(self, worker, pid):
        if kind := worker.child_kinds().get(pid):
            worker.signal(signal.SIGKILL, [pid])
            self.child_counts[kind] += 1

    def kill_fork_server(self, worker):
        """Send SIGKILL to the fork server of any worker, and later to one of its orphans.

        A worker gets a new fork server only with a new supervisor. The last one is
        therefore spared, or most of a run would test workers without one.
        """
        forking = [w for w in self._workers if "forked" in w.child_kinds().values()]
        if len(forking) < 2:
            return False
        worker = self._rng.choice(forking)
        fork_server, children = worker.fork_server(), worker.children()
        if not (fork_server and children):
            return False
        worker.signal(signal.SIGKILL, [fork_server])
        # In a short run, kill_child() alone might never choose an orphan.
        orphan = self._rng.choice(children)
        seconds = self._rng.uniform(*FAULT_INTERVAL_SECONDS)
        self._run_later(seconds, lambda: self._kill_child(worker, orphan))
        return True

    def kill_supervisor(self, worker):
        """Send SIGKILL to the worker's supervisor and, half of the time, to its children."""
        if worker.restart_at is not None:
            return False
        children = worker.children() if self._rng.random() < 0.5 else []
        worker.kill(clock.now() + self._rng.uniform(0, 3))
        worker.signal(signal.SIGKILL, children)
        return True

    def freeze(self, worker):
        """Suspend a child, the supervisor or the whole worker until the lease expires."""
        if worker.restart_at is not None:
            return False
        kinds = worker.child_kinds()
        family = [*kinds, worker.process.pid]
        everything = [*family, pid] if (pid := worker.fork_server()) else family
        chosen = self._rng.choice([everything, family[:1], family[-1:]])
        worker.signal(signal.SIGSTOP, chosen)
        self.child_counts.update(kinds[pid] for pid in chosen if pid in kinds)
        self._run_later(FREEZE_SECONDS, lambda: worker.signal(signal.SIGCONT, chosen))
        return True

    def cut(self, worker):
        """Close all of the worker's database connections."""
        worker.proxy.cut()
        return True

    def drop_traffic(self, worker):
        """Silently drop the worker's database traffic in both directions for a few seconds."""
        worker.proxy.drop_traffic()
        self._run_later(self._rng.uniform(0.5, FREEZE_SECONDS), worker.proxy.forward)
        return True

    def kill_server(self, worker):
        """Kill the database server with SIGKILL and restart it."""
        self._server.crash()
        time.sleep(self._rng.uniform(0, 2))
        self._server.restart_after_crash()
        return True

    def lock_rows(self, worker):
        """Lock running jobs (on SQLite, the whole file), sometimes for longer than the lease."""
        max_seconds = 2.0 if self._server is None else LEASE * 1.3
        seconds = self._rng.uniform(0.2, max_seconds)
        self._run_in_thread(lambda: _hold_locks(seconds))
        return True


def _hold_locks(seconds):
    try:
        connection.set_autocommit(False)
        with connection.cursor() as cursor:
            if connection.vendor == "sqlite":
                cursor.execute(f"UPDATE {JOB_TABLE} SET id = id WHERE id = 0")
            else:
                cursor.execute(
                    f"SELECT id FROM {JOB_TABLE} WHERE status = 'running' ORDER BY id LIMIT 10"
                )
                for row in cursor.fetchall():
                    cursor.execute(
                        f"SELECT id FROM {JOB_TABLE} WHERE id = %s FOR UPDATE", row
                    )
        time.sleep(seconds)
    except Error:
        pass  # The database server was killed.
    finally:
        connection.close()
