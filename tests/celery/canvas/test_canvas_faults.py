"""A canvas advances exactly once, whatever happens to the worker that advances it.

Each canvas starts with a *head*. Either each of its followers gets exactly one job and one
run, or else its errback does. A real worker runs the heads and `celery.chord_unlock`, and
suffers the faults. The test's process runs the followers, so that no fault interrupts them.
"""

import os
import random
import signal
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count

import pytest
from celery import chord, group
from django.conf import settings
from django.db import transaction

from django_leasequeue import run_job
from django_leasequeue.contrib.celery import registration
from django_leasequeue.models import Job
from tests.celery.shop import fault_tasks
from tests.celery.shop.fault_tasks import FOLLOWER_QUEUE, follower, set_breakpoint
from tests.support.databases.proxy import proxied
from tests.support.helpers import REPEAT_FACTOR, eventually
from tests.support.processes import freeze, thaw
from tests.support.workers import expire_leases

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]
IS_SQLITE = settings.DATABASE == "sqlite"
needs_server = pytest.mark.skipif(IS_SQLITE, reason="SQLite has no connection to cut.")

# For each shape: how its head ends, and the tasks that run after it if there is no fault.
SHAPES = {
    "chain": ("return", "a last"),
    "chain_into_group": ("return", "a b last"),
    "chain_into_chord": ("return", "a b last"),
    "chord": ("return", "last"),
    "links": ("return", "a b"),
    "failing_chain": ("raise", "errback"),
    "failing_chord": ("raise", "errback"),
    "retry": ("retry", "retry a last"),
    "replace": ("replace", "a last"),
    "replace_with_group": ("replace_with_group", "a b last"),
}


@dataclass
class Canvas:
    """One canvas, and what a test expects of it."""

    shape: str
    acks_late: bool
    number: int = field(default_factory=count().__next__)
    # How many runs of the head were interrupted before their outcome was committed.
    lost_runs: int = 0

    @property
    def name(self):
        return f"{self.shape}-{'late' if self.acks_late else 'early'}-{self.number}"

    @property
    def is_chord(self):
        """Whether `celery.chord_unlock`, rather than the head, sends the followers."""
        return self.shape in ("chord", "failing_chord")

    def send(self, *breakpoints):
        for point in breakpoints:
            set_breakpoint(point, self.name)
        task = fault_tasks.late_head if self.acks_late else fault_tasks.head
        head = task.si(f"{self.name}/head", SHAPES[self.shape][0])
        head.set(task_id=self.name)
        a, b, last, errback = (
            follower(self.name, role) for role in ("a", "b", "last", "errback")
        )
        (last if self.is_chord else head).link_error(errback)
        match self.shape:
            case "chain" | "failing_chain" | "retry":
                signature = head | a | last
            case "chain_into_group":
                signature = head | group(a, b, last)
            case "chain_into_chord":
                signature = head | chord([a, b], last)
            case "chord" | "failing_chord":
                signature = chord([head, follower(self.name, "sibling")], last)
            case "links":
                signature = head.set(link=[a, b])
            case "replace" | "replace_with_group":
                signature = head | last
        signature.delay()

    def get_expected(self):
        """Return the number of jobs and of runs that each task should have."""
        has_crashed = self.lost_runs and not self.acks_late
        roles = ["errback"] if has_crashed else SHAPES[self.shape][1].split()
        if self.is_chord:
            roles.append("sibling")
        head_runs = 1 if has_crashed else 1 + self.lost_runs
        return {"head": (1, head_runs), **dict.fromkeys(roles, (1, 1))}


def build_canvases(shapes=SHAPES, acks_late=(False, True), **fields):
    return [Canvas(shape, late, **fields) for shape in shapes for late in acks_late]


def count_lines(log):
    return Counter(fault_tasks.get_file(log).read_text().split())


def count_jobs_and_runs():
    """Return {canvas name: {role: (jobs, runs)}}."""
    rows = Job.objects.exclude(task__startswith="celery.")
    jobs = Counter(args[0] for args in rows.values_list("args", flat=True))
    runs, counts = count_lines("runs"), {}
    for label in jobs | runs:
        name, role = label.split("/")
        counts.setdefault(name, {})[role] = jobs[label], runs[label]
    return counts


def run_followers():
    for job in Job.objects.due().filter(queue=FOLLOWER_QUEUE, blocked=0):
        if job.task == "celery.chord_unlock":
            # Celery puts it into the queue of the chord's body, where no fault would hit it.
            Job.objects.filter(pk=job.pk).update(queue="celery")
        else:
            run_job(job.pk)


def run_to_end():
    def are_all_finished():
        run_followers()
        unfinished = Job.objects.filter(finished_at=None)
        assert not [*unfinished.values_list("id", "task", "status")]
        return True

    eventually(are_all_finished)


def finish(worker):
    """Let all jobs finish, and stop the worker, so that no duplicate can arrive later."""
    run_to_end()
    worker.send(signal.SIGTERM)
    worker.wait()
    run_followers()


def assert_advanced_once(canvases):
    counts = count_jobs_and_runs()
    wrong = [
        f"{canvas.name}: {counts[canvas.name]}, expected {canvas.get_expected()}"
        for canvas in canvases
        if counts[canvas.name] != canvas.get_expected()
    ]
    assert not wrong, "\n".join(["Wrong numbers of (jobs, runs):", *wrong])
    assert not Job.objects.filter(finished_at=None).exists()


@pytest.fixture
def start_worker(celery_worker, announcement, monkeypatch):
    """Return a function that starts a worker, by default with one job in its main thread."""
    monkeypatch.setenv(fault_tasks.PATH_VARIABLE, announcement.path)
    # This process runs the followers, and may have discovered its tasks before their import.
    registration.get_task(fault_tasks.follow.name)
    for log in ("runs", "errors"):
        fault_tasks.get_file(log).touch()

    def start(*arguments, threads=1, env=None, celery=None):
        return celery_worker(
            "--queues=celery",
            *arguments,
            settings={
                "PROCESSES": 1,
                "THREADS": threads,
                "MAIN_THREAD": threads == 1,
                "MAX_RECOVERIES": 100,
            },
            celery=fault_tasks.SETTINGS | (celery or {}),
            env=env,
        )

    return start


@pytest.fixture
def wait_at(announcement):
    """Return a function that waits until a process is at a breakpoint, and returns its pid."""

    def wait_at(point):
        def is_reached():
            run_followers()
            return not announcement.is_silent()

        eventually(is_reached)
        pid, *_, reached = announcement.wait().split()
        assert reached == point
        return int(pid)

    return wait_at


@pytest.fixture
def hold_heads(start_worker, announcement):
    """Return a function that starts a worker, and holds each canvas in one of its threads."""

    def hold_heads(canvases, point, *arguments, **options):
        for canvas in canvases:
            canvas.send(point)
        worker = start_worker(*arguments, threads=len(canvases), **options)
        for _ in canvases:
            announcement.wait()
        return worker

    return hold_heads


@pytest.fixture
def outage():
    """Yield a context manager for an outage, and the options of a worker that it affects."""
    if IS_SQLITE:
        database = settings.DATABASES["default"]
        options = database["OPTIONS"] | {"timeout": 1}
        databases = settings.DATABASES | {"default": database | {"OPTIONS": options}}

        @contextmanager
        def hold_write_lock():
            with transaction.atomic():
                Job.objects.filter(pk=0).update(priority=0)
                yield

        yield hold_write_lock, {"celery": {"DATABASES": databases}}
        return

    with proxied() as (proxy, env):

        @contextmanager
        def refuse_connections():
            proxy.refuse()
            yield
            proxy.forward()

        yield refuse_connections, {"env": env}


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.slow
def test_canvases_advance_once_without_a_fault(start_worker):
    canvases = build_canvases()
    for canvas in canvases:
        canvas.send()

    finish(start_worker())

    assert_advanced_once(canvases)


@pytest.mark.parametrize("point", [slow("body"), "postrun"])
def test_canvases_advance_once_if_the_child_is_killed(hold_heads, point):
    canvases = build_canvases(lost_runs=1)
    worker = hold_heads(canvases, point)

    os.kill(*worker.children(), signal.SIGKILL)
    finish(worker)

    assert_advanced_once(canvases)


@pytest.mark.slow
@pytest.mark.parametrize("point", ["body", "postrun"])
def test_canvases_advance_once_if_the_whole_worker_is_killed(
    hold_heads, start_worker, point
):
    canvases = build_canvases(lost_runs=1)

    hold_heads(canvases, point).kill()
    expire_leases(Job.objects.all())
    finish(start_worker())

    assert_advanced_once(canvases)


@pytest.mark.parametrize(
    ("point", "shapes", "acks_late"),
    [
        ("insert", ["chain_into_group"], [False]),
        slow("insert", SHAPES, [False, True]),
        slow("commit", SHAPES, [False, True]),
    ],
    ids=["insert-group", "insert-all", "commit-all"],
)
def test_canvases_advance_once_if_killed_while_followers_are_stored(
    start_worker, wait_at, point, shapes, acks_late
):
    """For a chord, the kill hits `celery.chord_unlock` as it sends the body or the errback."""
    canvases = build_canvases(shapes, acks_late)
    worker = start_worker()

    for canvas in canvases:
        canvas.send(point)
        os.kill(wait_at(point), signal.SIGKILL)
        canvas.lost_runs = int(point == "insert" and not canvas.is_chord)
        run_to_end()
    finish(worker)

    assert_advanced_once(canvases)


@pytest.mark.slow
@pytest.mark.parametrize("point", ["publish", "insert", "commit"])
def test_errback_of_a_crash_is_sent_once_despite_a_second_kill(
    start_worker, wait_at, point
):
    canvases = build_canvases(["chain", "chord"], [False], lost_runs=1)
    worker = start_worker()

    for canvas in canvases:
        canvas.send("body", point)
        os.kill(wait_at("body"), signal.SIGKILL)
        os.kill(wait_at(point), signal.SIGKILL)
        run_to_end()
    finish(worker)

    assert_advanced_once(canvases)


@pytest.mark.slow
@pytest.mark.parametrize("point", ["body", "postrun"])
def test_frozen_worker_sends_nothing_after_losing_its_leases(
    hold_heads, start_worker, announcement, point
):
    canvases = build_canvases(lost_runs=1)
    frozen = hold_heads(canvases, point)
    freeze(*frozen.all_pids())
    # By the frozen worker's clock the leases are still valid, so only the database can tell.
    expire_leases(Job.objects.all())
    finish(start_worker())

    announcement.release(len(canvases))
    thaw(*frozen.all_pids())
    finish(frozen)

    assert_advanced_once(canvases)


def test_canvases_advance_once_if_their_heads_end_in_an_outage(
    hold_heads, announcement, outage
):
    canvases = build_canvases()
    database_down, options = outage
    worker = hold_heads(canvases, "body", **options)

    def has_affected_every_head():
        # Reconnecting once must not be enough. But a thread that has given up, and left
        # its outcome to the worker, gets no more errors.
        enough = 1 if "Cannot store" in worker.output else 5
        errors = count_lines("errors")
        return all(errors[canvas.name] >= enough for canvas in canvases)

    with database_down():
        announcement.release(len(canvases))
        eventually(has_affected_every_head)
    finish(worker)

    assert_advanced_once(canvases)


@needs_server
@pytest.mark.slow
@pytest.mark.parametrize("point", ["insert", "precommit", "commit"])
def test_canvases_advance_once_if_the_connection_is_cut_while_followers_are_stored(
    start_worker, wait_at, announcement, point
):
    """After an error in COMMIT, the worker can't know whether the followers exist."""
    canvases = build_canvases()
    with proxied() as (proxy, env):
        worker = start_worker(env=env)
        for canvas in canvases:
            canvas.send(point)
            wait_at(point)
            proxy.cut()
            announcement.release()
            run_to_end()
        finish(worker)

    assert_advanced_once(canvases)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(REPEAT_FACTOR))
def test_canvases_advance_once_under_random_faults(start_worker, outage, seed):
    rng = random.Random(seed)
    database_down, options = outage
    worker = start_worker("--processes=2", threads=2, **options)
    canvases = []

    def has_started(canvas):
        heads = Job.objects.filter(group=f"celery:{canvas.name}")
        return heads.filter(claims__gt=0).exists()

    # A cut can lose the reply to a claim. The last fault expires the leases of such jobs.
    for fault in [*rng.choices(["child", "cut", "worker"], [3, 3, 1], k=11), "worker"]:
        batch = rng.sample(build_canvases(), 12)
        canvases += batch
        with transaction.atomic():
            for canvas in batch:
                canvas.send()
        eventually(partial(has_started, rng.choice(batch[:8])), interval=0.002)
        if fault == "worker":
            worker.kill()
            expire_leases(Job.objects.all())
            worker = start_worker("--processes=2", threads=2, **options)
        elif fault == "cut" and not IS_SQLITE:
            with database_down():
                pass
        else:
            for pid in worker.children():
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        run_followers()
    finish(worker)

    counts = count_jobs_and_runs()
    heads = {job.args[0]: job for job in Job.objects.filter(task__startswith="faults.")}
    assert any(job.claims > 1 for job in heads.values()), "No fault has hit a head."
    for canvas in canvases:
        job, found = heads[f"{canvas.name}/head"], counts[canvas.name]
        canvas.lost_runs = int(job.status == "failed" and job.claims > 1)
        expected = canvas.get_expected()
        # A kill may come between the claim of a head and its start.
        jobs, runs = found.pop("head")
        del expected["head"]
        assert jobs == 1, canvas
        assert runs <= (job.claims if canvas.acks_late else 1), canvas
        assert found == expected, (canvas, job.errors)
