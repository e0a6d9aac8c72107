"""Keeps a place for each child process: which child has it, and when the next may start.

There is one place for each of --processes, and one more for jobs that run solo, which has a
child only while there are any.
"""

import random
from collections.abc import Callable
from dataclasses import replace

from django_leasequeue import clock
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.supervisor.child_process import ChildProcess

# A drain can't wait for children that never come to work: so many in a row end it.
_FAILED_STARTS = 5
# Seconds before a place is filled again, from the second death in a row on.
_FIRST_PAUSE = 0.5
_LONGEST_PAUSE = 30.0
# A child that ran for so long, in seconds, was no part of a row of instant deaths.
_STEADY = 60.0
# How many retired children a place may have after timeouts. With only one, two long jobs beside
# two timeouts would leave the place idle; with no limit, a storm of timeouts would fill the memory.
MAX_RETIRED_AFTER_TIMEOUTS = 4


class ChildPlace:
    """One place. `share`: how many jobs it may still start, None for any number.

    The first death is followed by a new child at once; each further one in a row doubles
    the pause before it.
    """

    def __init__(self, number: int, share: int | None, is_solo: bool = False) -> None:
        self.number, self.share = number, share
        # Whether it is the place for solo jobs, and whether there are any as far as is known.
        self.is_solo, self.is_wanted = is_solo, False
        self.child: ChildProcess | None = None
        # Former children that claim no more and still have jobs, while the next one works.
        self.retired: list[ChildProcess] = []
        # How many of those are dead and have their jobs given back right now.
        self.returning = 0
        # When to start the next child, by `clock.now()`. None while there is one, while it
        # waits for the last one's jobs to be given back, and if no child is to follow.
        self.start_at: float | None = None if is_solo else clock.now()
        # Seconds to wait with the next child once those jobs are given back.
        self.pause = 0.0
        # Whether no child is to follow.
        self.is_done = is_solo
        # Deaths in a row, and among them those of children that had called no job.
        self.deaths = self.failed_starts = 0

    def vacated(self, is_stopping: bool) -> None:
        """Note that the jobs of its last child are given back."""
        if self.child is not None or self.start_at is not None:
            return  # the next child has started meanwhile, or is about to
        unwanted = self.is_solo and not self.is_wanted
        # A drain waits for this, since it must see the jobs that were given back as due.
        if is_stopping or self.share == 0 or unwanted:
            self.is_done = True
        else:
            self.start_at = clock.now() + self.pause

    def options(self, of_worker: WorkerOptions) -> WorkerOptions:
        """Return the options of its next child."""
        if self.is_solo:
            # With `drain` the child reports when it finds no more jobs, and then it is stopped.
            return replace(
                of_worker,
                threads=1,
                async_tasks=1,
                suspects="only",
                drain=True,
                max_jobs=None,
            )
        max_jobs = of_worker.max_jobs
        if max_jobs is not None:
            # Children that started together are not to be replaced together.
            max_jobs = random.randint(max(1, max_jobs - max_jobs // 5), max_jobs)
        return replace(of_worker, stop_after=self.share, max_jobs=max_jobs)

    @property
    def may_retire(self) -> bool:
        """Whether the child has stopped claiming, and the place has room for a successor."""
        # Solo jobs must not overlap.
        if self.child is None or not self.child.is_retiring or self.is_solo:
            return False
        return self.has_room(after_timeout=self.child.retires_after_timeout)

    def has_room(self, *, after_timeout: bool) -> bool:
        """Whether one more child may retire for this reason.

        Timeouts are counted apart, so that they don't suspend --max-jobs and --max-memory.
        """
        alike = sum(one.retires_after_timeout == after_timeout for one in self.retired)
        return alike < (MAX_RETIRED_AFTER_TIMEOUTS if after_timeout else 1)

    def retire(self) -> None:
        """Let the next child start though this one still has jobs."""
        assert self.child is not None
        self.child.was_replaced = True
        self.retired.append(self.child)
        self.child = None
        self.start_at = clock.now()

    def lost(self, child: ChildProcess, worked: bool) -> float:
        """Note that a child died by itself; return the seconds until the next one.

        `worked`: whether it had called a job.
        """
        if clock.now() - child.started_at >= _STEADY:
            self.deaths = 0
        self.deaths += 1
        self.failed_starts = 0 if worked else self.failed_starts + 1
        return _pause_after(self.deaths - 1)

    def failed(self) -> float:
        """Note that no child could be started; return the seconds until the next try."""
        self.deaths += 1
        self.failed_starts += 1
        return _pause_after(self.deaths)

    @property
    def is_idle(self) -> bool:
        """Whether its child has found nothing to do, or there will be none any more."""
        if self.retired or self.returning:
            return False
        return self.is_done or (self.child is not None and self.child.is_idle)


class ChildPool:
    """All places of a supervisor. To be used in the supervisor's own thread only.

    `ended(child)` is called, in another thread, once a child is reaped.
    """

    def __init__(
        self, options: WorkerOptions, ended: Callable[[ChildProcess], None]
    ) -> None:
        self._options, self._ended = options, ended
        parts = shares(options.stop_after, options.processes)
        self._places = [ChildPlace(n, share) for n, share in enumerate(parts, 1)]
        self._solo: ChildPlace | None = None
        if options.stop_after is None:
            self._solo = ChildPlace(options.processes + 1, None, is_solo=True)
            self._places.append(self._solo)
        else:
            # A place for solo jobs would run some that no share counts.
            self._options = replace(options, suspects="between")

    def children(self) -> list[tuple[ChildPlace, ChildProcess]]:
        """Return the running children, each with its place."""
        return [
            (place, child)
            for place in self._places
            for child in (place.child, *place.retired)
            if child is not None
        ]

    def place_of(self, child: ChildProcess) -> ChildPlace:
        """Return the place that a child has, or had."""
        return next(place for place in self._places if place.number == child.number)

    @property
    def expected(self) -> int:
        """How many places have a child, or will have one."""
        return sum(not place.is_done or bool(place.retired) for place in self._places)

    @property
    def is_idle(self) -> bool:
        """Whether no child has anything to do."""
        return all(place.is_idle for place in self._places)

    def due_at(self) -> float:
        """Return when a child is to be started or killed next, by `clock.now()`."""
        starts = [s.start_at for s in self._places if s.start_at is not None]
        if self._awaits_first:
            starts = []
        ends = [child.dies_at for _, child in self.children()]
        return min([*starts, *ends], default=float("inf"))

    def start_next(self) -> tuple[ChildPlace, ChildProcess] | None:
        """Start one of the children whose time has come; return it with its place.

        None if there is none, or if it can't be started now.
        """
        if self._awaits_first:
            return None
        for place in self._places:
            if place.start_at is not None and place.start_at <= clock.now():
                child = self._start(place)
                return None if child is None else (place, child)
        return None

    @property
    def is_hopeless(self) -> bool:
        """Whether children of one place die again and again before they call a job."""
        return any(place.failed_starts >= _FAILED_STARTS for place in self._places)

    @property
    def _awaits_first(self) -> bool:
        """Whether the next child is to start only once another has come to work.

        With --reload the code may be broken, of which one child is to tell, not each.
        """
        return self._options.reload and any(
            child.name is None for _, child in self.children()
        )

    def start_no_more(self) -> None:
        """Cancel the planned starts of children."""
        for place in self._places:
            if place.start_at is not None:
                place.start_at, place.is_done = None, True

    def start_solo_child(self) -> None:
        """Have a child started for solo jobs, if there is a place for it and no child there."""
        if self._solo is not None:
            self._solo.is_wanted = True
            if self._solo.is_done:
                self._solo.is_done, self._solo.start_at = False, clock.now()

    def stop_solo_child(self) -> None:
        """Stop the child for solo jobs once it finds none."""
        child = None if self._solo is None else self._solo.child
        if self._solo and child and child.is_idle and not child.was_told:
            self._solo.is_wanted = False
            child.was_told = True
            child.tell(
                {"do": "stop", "why": "no more jobs need a process of their own"}
            )

    def close(self) -> None:
        """Close the pipes of the children that are left, which stops them."""
        for place, child in self.children():
            child.close()
            place.child, place.retired = None, []

    def _start(self, place: ChildPlace) -> ChildProcess | None:
        place.is_wanted = False
        try:
            options = place.options(self._options)
            child = ChildProcess(place.number, options, self._ended)
        except (OSError, RuntimeError) as error:
            place.start_at = clock.now() + place.failed()
            logger.error("Could not start child %s: %s", place.number, error)
            return None
        place.child, place.start_at = child, None
        return child


def _pause_after(deaths: int) -> float:
    if deaths < 1:
        return 0
    return min(_FIRST_PAUSE * 2 ** min(deaths - 1, 16), _LONGEST_PAUSE)


def shares(jobs: int | None, processes: int) -> list[int | None]:
    """Return how many jobs each child may start: even parts, never more than `jobs` in all.

    There are fewer children than `processes` if there are fewer jobs.
    """
    if jobs is None:
        return [None] * processes
    places = min(processes, jobs)
    return [jobs // places + (number < jobs % places) for number in range(places)]
