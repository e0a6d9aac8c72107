"""Upgrades: a released version's database stays usable, and its workers keep working."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from django.core.management import call_command
from django.db import connection, connections
from django.db.migrations.recorder import MigrationRecorder

from django_leasequeue.db import DatabaseNow
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.monitoring.runs.task_history import WEEK, read_task_history
from django_leasequeue.states import Status
from tests.released.history import export
from tests.released.releases import COMMITS, releases_since
from tests.support.databases.catalog import read_catalog
from tests.support.databases.scratch_database import scratch_database
from tests.support.factories import JobFactory
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.processes import ROOT
from tests.support.run_counts import report_runs

# Each script runs all its steps in one process, because starting a process takes most of the time.
POPULATE_SCRIPT = """
call_command("migrate", verbosity=0)
tasks.fill(path)
with contextlib.suppress(CommandError):  # a job fails
    call_command("runjobs", "--drain", "--in-process")
tasks.fill_more(path)
"""
UPGRADE_SCRIPT = """
call_command("migrate", verbosity=0)
from django_leasequeue.models.job import Job
for job in Job.objects.all():
    assert job.timeline() and job.why(), job.pk
print(json.dumps(list(Job.objects.order_by("pk").values("task", "status", "result"))))
assert not tasks.note.using(dedup="waits").dispatch(path, "again").added
[failed] = Job.objects.filter(status="failed")
assert failed.errors[-1]["message"] == "nö"
failed.retry()
"""


@pytest.fixture
def preload():
    """Don't repeat these tests with PRELOAD, which earlier releases reject."""
    return False


@pytest.fixture
def database(tmp_path):
    """Yield the name of an empty database on the same server as the test database."""
    if connection.vendor == "sqlite":
        yield str(tmp_path / "released.sqlite3")
        return
    name = f"{connection.settings_dict['NAME']}_released"
    with connection._nodb_cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {connection.ops.quote_name(name)}")
    yield name
    with connection._nodb_cursor() as cursor:
        cursor.execute(f"DROP DATABASE {connection.ops.quote_name(name)}")


@pytest.fixture(scope="module")
def unpacked(request, tmp_path_factory):
    """Return a directory with the package of an old release, taken from git.

    The release is 0.1.0, unless the test names another one as an indirect parameter.
    """
    directory = tmp_path_factory.mktemp("released")
    name = getattr(request, "param", "0.1.0")
    export(COMMITS[name], ["django_leasequeue"], directory)
    return directory


@pytest.fixture
def start(tmp_path, database, unpacked):
    """Yield a function that runs a command or script with the "old" or "new" package version."""
    processes = []

    def start(version, *arguments, script=None):
        if script is not None:
            lines = ["import contextlib, json, django", "django.setup()"]
            lines += [
                "from django.core.management import CommandError, call_command",
                "from tests.released import tasks",
                f"path = {str(tmp_path / 'log')!r}",
            ]
            arguments = ["-c", "\n".join([*lines, script])]
        else:
            arguments = ["-m", "django", *arguments]
        extra_paths = [str(unpacked)] if version == "old" else []
        names = dict.fromkeys(("default", "other"), database)
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env={
                **os.environ,
                "PYTHONPATH": os.pathsep.join([*extra_paths, str(ROOT)]),
                "DJANGO_SETTINGS_MODULE": "tests.released.settings",
                "LEASEQUEUE_TEST_NAMES": json.dumps(names),
                "LEASEQUEUE_TEST_VERSION": version,
            },
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        processes.append(process)
        return process

    yield start
    for process in processes:
        if process.poll() is None:  # This only happens if the test failed.
            process.kill()
            process.communicate()


def wait_for_success(process):
    output = process.communicate()[0]
    assert process.returncode == 0, output
    return output


def wait_for_overlapping_workers(workers, announcement):
    """Block all jobs until each worker is running one, then wait for the workers to succeed."""
    processes = set()
    while len(processes) < len(workers):
        processes.add(announcement.wait())
    announcement.release(1000)
    for worker in workers:
        wait_for_success(worker)


@pytest.fixture
def run(start):
    """Return a function that runs lines of Python in one version, and waits for their success."""

    def run(version, *lines):
        imports = "from django_leasequeue.models import Job, Queue, Step"
        wait_for_success(start(version, script="\n".join([imports, *lines])))

    return run


@pytest.mark.server
@pytest.mark.parametrize("unpacked", releases_since("0.1.0"), indirect=True)
def test_old_rows_survive_upgrade_and_old_workers_keep_working(
    start, announcement, monkeypatch, tmp_path
):
    wait_for_success(start("old", script=POPULATE_SCRIPT))
    jobs = json.loads(
        wait_for_success(start("new", script=UPGRADE_SCRIPT)).splitlines()[-1]
    )
    assert Counter(job["status"] for job in jobs) == {
        "succeeded": 3,
        "failed": 1,
        "pending": 201,
    }
    assert [job["result"] for job in jobs[:4]] == ["ended", None, ["1", "2"], "grouped"]

    monkeypatch.setenv("LEASEQUEUE_TEST_ANNOUNCEMENT", announcement.path)
    workers = [
        # An old supervisor may stop its child just as that takes a concurrency key.
        start("old", "runjobs", "--drain", "--threads=2", "--in-process"),
        start("new", "runjobs", "--drain", "--threads=2"),
    ]
    # Block all jobs until each worker is running one. Otherwise the first worker to
    # start might run them all.
    children = set()
    while len(children) < len(workers):
        children.add(announcement.wait())
    # Release more than needed, so that a job that runs twice fails the test instead of hanging.
    announcement.release(10 * len(jobs))
    outputs = [worker.communicate()[0] for worker in workers]
    assert all("nothing is due" in output for output in outputs), outputs
    runs = [line.split() for line in (tmp_path / "log").read_text().splitlines()]
    expected = {f"{kind}-{n}" for kind in ("job", "key") for n in range(100)}
    assert Counter(word for word, _ in runs) == Counter({*expected, "ended", "grouped"})
    assert {version for _, version in runs} == {"old", "new"}, outputs


@pytest.mark.slow
@pytest.mark.parametrize("unpacked", ["0.2.0"], indirect=True)
def test_release_without_debounce_reruns_at_once(run, tmp_path):
    run(
        "new",
        "from uuid import uuid4",
        "from django_leasequeue import Dedup",
        "from django_leasequeue.queues.queue_selection import QueueSelection",
        "call_command('migrate', verbosity=0)",
        "note = tasks.note.using(dedup=Dedup('k', debounce=True))",
        "note.dispatch(path, 'first')",
        "assert Job.objects.claim(QueueSelection.parse('*'), 1, uuid4(), 'w').jobs",
        "assert note.using(delay=86400).dispatch(path, 'second').outcome == 'rerun'",
    )
    drain = "call_command('runjobs', '--drain', '--in-process')"
    run("old", "Job.objects.all().force_release()", drain)
    # The old release has left the rerun's due time in the row.
    run(
        "new",
        "assert Job.objects.get().next_run_at",
        "Job.objects.get().retry()",
        drain,
    )
    assert (tmp_path / "log").read_text() == "second old\nsecond new\n"


@pytest.mark.parametrize("unpacked", ["0.3.0"], indirect=True)
def test_old_worker_takes_a_termination_as_an_ordinary_cancel(
    start, run, announcement, monkeypatch
):
    run("old", "call_command('migrate', verbosity=0)", "tasks.note.dispatch(path, 'a')")
    monkeypatch.setenv("LEASEQUEUE_TEST_ANNOUNCEMENT", announcement.path)
    worker = start("old", "runjobs", "--drain")
    announcement.wait()
    run("new", "assert Job.objects.get().cancel(terminate=True)")
    assert any("was asked to cancel" in line for line in worker.stdout)
    announcement.release()
    wait_for_success(worker)
    run(
        "old",
        "job = Job.objects.get()",
        "assert job.status == 'succeeded' and job.why()",
        "assert 'cancel_requested' in [event.kind for event in job.timeline()]",
    )


@pytest.mark.parametrize("unpacked", ["0.4.0"], indirect=True)
def test_old_worker_runs_jobs_with_a_cost_without_that_rate(run, tmp_path):
    imports = """
from django_leasequeue import Rate, every
from django_leasequeue.models import Schedule, WaitingLine
from django_leasequeue.testing import run_jobs
"""
    run(
        "new",
        imports,
        "call_command('migrate', verbosity=0)",
        "dear, once = Rate('tokens', 10, per=3600, cost=6), Rate('requests', 1, per=3600)",
        "for word in 'ab': tasks.note.using(rate=dear).dispatch(path, word)",
        "run_jobs()",
        "assert WaitingLine.objects.get().reservation",
        "WaitingLine.objects.update(wake_at='2000-01-01T00:00Z')",
        "for word in 'cd': tasks.note.using(rate=[dear, once]).dispatch(path, word)",
        "for name, rate in ('dear', dear), ('once', once):",
        "    rule = every(days=365, rate=rate, args=[path, name])",
        "    Schedule.objects.put(name, tasks.note, rule)",
        "Schedule.objects.update(since='2000-01-01T00:00Z', next_tick='2001-01-01T00:00Z')",
    )
    run(
        "old",
        imports,
        "assert all(job.why() for job in Job.objects.all())",
        "call_command('runjobs', '--for=5m', '--in-process')",
        "assert Schedule.objects.get(problem_at__isnull=False).name == 'dear'",
    )
    log = tmp_path / "log"
    assert sorted(log.read_text().splitlines()) == ["a new", "b old", "c old"]
    run("new", imports, "run_jobs(through=3 * 3600)")
    assert log.read_text().splitlines()[3:] == ["d new", "once new"]


@pytest.mark.server
@pytest.mark.parametrize("unpacked", ["0.5.0"], indirect=True)
class TestLiveLimits:
    @pytest.fixture
    def run_stage(self, run):
        imports = "from tests.released import live_limits"
        return lambda version, name: run(version, imports, f"live_limits.{name}(path)")

    @pytest.mark.parametrize(
        "stage",
        ["hold_backlog", pytest.param("downgrade", marks=pytest.mark.slow)],
    )
    def test_old_worker_finishes_a_paused_backlog(self, run_stage, stage):
        run_stage("new", stage)
        run_stage("old", "finish_backlog")

    def test_old_worker_beside_one_that_obeys_changes(
        self, run_stage, start, announcement, monkeypatch
    ):
        run_stage("new", "hold_backlog")
        monkeypatch.setenv("LEASEQUEUE_TEST_ANNOUNCEMENT", announcement.path)
        script = "from tests.released import live_limits\nlive_limits.%s(path)"
        workers = [
            start("new", script=script % "work_and_change_limits"),
            start("old", script=script % "finish_backlog"),
        ]
        wait_for_overlapping_workers(workers, announcement)


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("unpacked", ["0.2.0"], indirect=True)
class TestSquashedMigration:
    """On a new database, 0.2.0 applied one squashed migration instead of 0001 to 0042."""

    @pytest.fixture
    def database(self):
        # An unusual default reveals a column that lacks its own character set.
        charset = "latin1" if connection.vendor == "mysql" else None
        with scratch_database("other", charset=charset, migrated=False):
            yield connections["other"].settings_dict["NAME"]

    def migrate(self, *target):
        """Return the recorded migrations, the schema and the row counts after migrating."""
        call_command("migrate", "leasequeue", *target, database="other", verbosity=0)
        records = MigrationRecorder(connections["other"]).migration_qs
        catalog = {
            key: len(value) if key[1] == "rows" else value
            for key, value in read_catalog(connections["other"]).items()
        }
        assert target == ("zero",) or catalog["leasequeue_job", "rows"] == 4
        return sorted(records.values_list("app", "name")), catalog

    def test_database_migrates_like_one_from_the_numbered_migrations(self, start, run):
        targets = [["0042"], [], ["0038"], ["0021"], [], ["0001"], ["zero"]]
        histories = []
        # The second round starts from what the first has left of the database.
        for version in ("old", "new"):
            output = wait_for_success(start(version, "migrate", "leasequeue", "0042"))
            assert ("initial_squashed_0042" in output) is (version == "old")
            run("old", "tasks.fill(path)")
            histories.append([self.migrate(*target) for target in targets])
        for target, squashed, numbered in zip(targets, *histories, strict=True):
            assert squashed == numbered, target
        assert histories[0][-1] == ([], {})


POPULATE_WORKFLOWS_SCRIPT = """
from tests.released import workflows
call_command("migrate", verbosity=0)
workflows.fill(path)
"""
UPGRADE_WORKFLOWS_SCRIPT = """
from tests.released import workflows
call_command("migrate", verbosity=0)
workflows.check_rows(path)
workflows.dispatch_more(path, "new")
"""
# A draining worker doesn't fire schedules, so the script fires them itself.
WORKER_SCRIPT = """
from tests.released import workflows
if %r == "old":
    workflows.dispatch_more(path, "old")
workflows.fire_schedules()
call_command("runjobs", "--drain", "--in-process", "--threads=2")
"""


@pytest.mark.parametrize("unpacked", ["0.2.0.dev0"], indirect=True)
def test_workflows_limits_and_schedules_work_in_both_versions(
    start, announcement, monkeypatch, tmp_path
):
    wait_for_success(start("old", script=POPULATE_WORKFLOWS_SCRIPT))
    wait_for_success(start("new", script=UPGRADE_WORKFLOWS_SCRIPT))
    monkeypatch.setenv("LEASEQUEUE_TEST_ANNOUNCEMENT", announcement.path)
    workers = [
        start(version, script=WORKER_SCRIPT % version) for version in ("old", "new")
    ]
    wait_for_overlapping_workers(workers, announcement)
    runs = [line.split() for line in (tmp_path / "log").read_text().splitlines()]
    assert {version for _, version in runs} == {"old", "new"}
    # Each job ran exactly once. Jobs that are expired, cancelled, paused or over their
    # rate limit didn't run.
    assert sorted(word for word, _ in runs) == sorted(
        [
            *("ended", "member", "rated-0", "rated-1", "later", "fresh", "tick"),
            "after:ended+later",
            "after:member+after:ended+later",
            *("new", "after:ended+new", "old", "after:new+old"),
            *(f"key-{n}" for n in range(20)),
        ]
    )


SELF_CANCEL_SCRIPT = """
call_command("migrate", verbosity=0)
from django_leasequeue import run_job
job = tasks.cancel_itself.using(dedup="k").dispatch("no longer wanted").job
assert run_job(job.pk) == "cancelled"
"""
INSPECT_CANCELLED_JOB_SCRIPT = """
from django_leasequeue.models import Job
job = Job.objects.get()
assert (job.status, [cause.kind for cause in job.why()]) == ("cancelled", ["cancelled"])
assert [str(event) for event in job.timeline()][-1] == "Cancelled."
call_command("jobs", "show", str(job.pk))
assert tasks.note.using(dedup="k").dispatch(path, "next").added
"""


def test_old_version_reads_job_that_cancelled_itself(start):
    wait_for_success(start("new", script=SELF_CANCEL_SCRIPT))
    wait_for_success(start("old", script=INSPECT_CANCELLED_JOB_SCRIPT))


CREATE_LIMITED_JOBS_SCRIPT = """
call_command("migrate", verbosity=0)
from uuid import uuid4
from django_leasequeue import Group, Rate
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
limited = tasks.note.using(rate=Rate("k", 100, per=3600))
words = ("new", "lost", "released", "ended", "cancelled")
new, lost, released, ended, cancelled = (limited.dispatch(path, word).job for word in words)
*_, run = (Job.objects.claim_job(job.pk, uuid4(), "w") for job in (lost, released, ended))
Job.objects.settle([(run, Succeeded("1"))])
Job.objects.filter(pk=lost.pk).update(processing_until=DatabaseNow(-1))
cancelled.cancel()
plain = tasks.note.using(group="g").dispatch(path, "plain")
follower = tasks.note.using(after=plain, concurrency="c").dispatch(path, "follower")
limited.using(after=[follower, Group("g")]).dispatch(path, "last")
limited.using(after_group="g").dispatch(path, "after")
"""
MAKE_PENDING_SCRIPT = """
from django_leasequeue import db
from django_leasequeue.models import Job
assert len(Job.objects.all().retry().retried) == 2
call_command("runjobs", "--drain", "--in-process")
assert len(Job.objects.all().force_release().released) == 1
call_command("runjobs", "--drain", "--in-process")
assert Job.objects.filter(group_wait__isnull=False).count() == 2  # the followers
assert len([job.why() for job in Job.objects.pending()]) == 8
assert db.lanes(Job._meta.db_table, "default") == []  # so its workers sleep
"""


def test_old_workers_start_neither_limited_jobs_nor_followers(start, tmp_path):
    wait_for_success(start("new", script=CREATE_LIMITED_JOBS_SCRIPT))
    wait_for_success(start("old", script=MAKE_PENDING_SCRIPT))
    wait_for_success(start("new", "runjobs", "--drain", "--in-process"))
    words = (
        "new",
        "lost",
        "released",
        "ended",
        "cancelled",
        "after",
        "follower",
        "last",
    )
    runs = (tmp_path / "log").read_text().splitlines()
    assert sorted(runs) == sorted(["plain old", *(f"{word} new" for word in words)])


CREATE_TYPED_JOBS_SCRIPT = """
call_command("migrate", verbosity=0)
from decimal import Decimal
from django_leasequeue import every
from django_leasequeue.models import Schedule
tasks.note_values.using(max_attempts=5, queue="retried").dispatch(path, Decimal("1.0"))
tasks.note_values.dispatch(path, value=Decimal("2.0"))
Schedule.objects.put("typed", tasks.note_values, every(hours=1), [path, Decimal("3.0")])
"""
REFUSE_TYPED_JOBS_SCRIPT = """
from django_leasequeue import run_job
from django_leasequeue.models import Job, Schedule
retried, failed = Job.objects.order_by("pk")
run_job(retried.pk)
for _ in range(2):
    with contextlib.suppress(CommandError):  # a job fails
        call_command("runjobs", "--drain", "--in-process", "--queues=default")
    failed.retry()
for job in Job.objects.all():
    assert "are not JSON" in job.errors[-1]["message"]
    job.save()
Schedule.objects.get().save()
with contextlib.suppress(TypeError):
    Schedule.objects.all().run_now()
assert [job.status for job in Job.objects.all()] == ["pending"] * 2
"""
RUN_TYPED_JOBS_SCRIPT = """
from django_leasequeue.models import Job, Schedule
Job.objects.all().run_now()
Schedule.objects.all().run_now()
call_command("runjobs", "--drain", "--in-process")
"""


@pytest.mark.parametrize(
    "unpacked",
    ["0.2.0.dev0", pytest.param("0.1.0", marks=pytest.mark.slow)],
    indirect=True,
)
def test_old_version_neither_runs_nor_damages_typed_arguments(start, tmp_path):
    wait_for_success(start("new", script=CREATE_TYPED_JOBS_SCRIPT))
    wait_for_success(start("old", script=REFUSE_TYPED_JOBS_SCRIPT))
    wait_for_success(start("new", script=RUN_TYPED_JOBS_SCRIPT))
    runs = (tmp_path / "log").read_text().splitlines()
    assert sorted(runs) == [f"[Decimal('{n}.0')] new" for n in (1, 2, 3)]


MERGE_RUN_COUNTS_SCRIPT = """
from django_leasequeue.monitoring import runs
stats = runs.RunStats()
stats.merge(runs.totals("default")["q", "merged"].as_stored())
runs.Report("default", {("q", "merged"): stats}).send()
runs.sum_reports("default")
day = runs.task_times("default")[1]
print(json.dumps({task: sum(one.outcomes.values()) for task, one in day.items()}))
"""


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("unpacked", ["0.2.0.dev0"], indirect=True)
class TestRunCounts:
    @pytest.fixture
    def database(self):
        return connection.settings_dict["NAME"]

    def test_history_includes_the_reports_that_the_old_version_merges(self, start):
        report_runs("archived", [1.1] * 3, hours_ago=30)
        report_runs("merged", [1.1] * 5, hours_ago=5)
        run_counts.merge_worker_reports("default")
        report_runs("unarchived", [1.1] * 7, hours_ago=3)
        output = wait_for_success(start("old", script=MERGE_RUN_COUNTS_SCRIPT))
        assert json.loads(output) == {"merged": 10, "unarchived": 7}

        expected = {"archived": 3, "merged": 10, "unarchived": 7}
        for _ in ("before the new version has merged", "afterwards"):
            tasks = read_task_history("default", WEEK).tasks
            times = {task.task: task.current.run_times for task in tasks}
            assert {name: one.count for name, one in times.items()} == expected
            totals = run_counts.read_total_run_stats("default")
            assert {
                name: one.run_times.count for (_, name), one in totals.items()
            } == expected
            assert times["merged"].quantile(0.95) == pytest.approx(1.1, rel=0.08)
            assert times["unarchived"].quantile(0.5) == 1.75
            report_runs("new", [1])
            run_counts.merge_worker_reports("default")
            expected["new"] = 1


def test_old_supervisor_renews_and_releases_jobs_of_new_child(
    worker_process, announcement, unpacked, tmp_path
):
    """The package is upgraded while the supervisor runs, so its next child uses the new version."""
    installed = tmp_path / "site"
    installed.symlink_to(unpacked)
    process = worker_process(
        *["--threads=2", "--shutdown-timeout=600"],
        # The lease is renewed after five seconds. A shorter one could expire while a
        # busy machine stalls.
        settings={"LEASE": 15, "SAFETY_BUFFER": 1},
        env={
            "DJANGO_SETTINGS_MODULE": "tests.released.settings",
            "PYTHONPATH": os.pathsep.join([str(installed), str(ROOT)]),
            # Without this, `python -m` would import the new version from the current directory.
            "PYTHONSAFEPATH": "1",
        },
    )
    process.wait_for("The worker starts")
    old_child = eventually(lambda: get_old_version_child(process))
    os.kill(old_child, signal.SIGSTOP)
    # Once the link is deleted, Python imports the new version.
    installed.unlink()
    os.kill(old_child, signal.SIGKILL)

    name = "tests.released.tasks.announce_then_wait"
    job = JobFactory(task=name, args=[announcement.path])
    child = int(announcement.wait())
    lease_end = row(job)["processing_until"]
    eventually(lambda: row(job)["processing_until"] != lease_end, interval=0.2)
    assert (row(job)["status"], row(job)["claims"]) == (Status.RUNNING, 1)

    # Stop the supervisor first, so that no new child claims the job after it is released.
    process.send(signal.SIGTERM)
    process.wait_for("The worker stops")
    os.kill(child, signal.SIGKILL)
    assert process.wait() == 0
    assert (row(job)["status"], row(job)["recoveries"]) == (Status.PENDING, 1)
    assert "killed by SIGKILL" in row(job)["errors"][-1]["message"]


@pytest.mark.slow
@pytest.mark.parametrize("unpacked", ["0.2.0"], indirect=True)
@pytest.mark.parametrize("supervisor", ["old", "new"])
def test_idle_child_of_another_version_resumes_and_the_drain_ends(
    worker_process, announcement, unpacked, tmp_path, supervisor
):
    old, new = unpacked / "django_leasequeue", ROOT / "django_leasequeue"
    first, second = (old, new) if supervisor == "old" else (new, old)
    installed = tmp_path / "site" / "django_leasequeue"
    installed.parent.mkdir()
    installed.symlink_to(first)
    name = "tests.released.tasks.announce_then_wait"
    JobFactory(task=name, args=[announcement.path])
    process = worker_process(
        *["--drain", "--processes=2", "--threads=1"],
        env={
            "DJANGO_SETTINGS_MODULE": "tests.released.settings",
            "PYTHONPATH": os.pathsep.join([str(installed.parent), str(ROOT)]),
            "PYTHONSAFEPATH": "1",
        },
    )
    # One child stays busy, and the other is replaced by one of the second version.
    busy = int(announcement.wait())
    eventually(lambda: process.output.count("is ready as worker") == 2)
    [replaced] = set(process.children()) - {busy}
    installed.unlink()
    installed.symlink_to(second)
    os.kill(replaced, signal.SIGKILL)
    # The replacement sees this job only if it goes on polling after it was idle.
    eventually(lambda: process.output.count("is ready as worker") == 3)
    JobFactory(task=name, args=[announcement.path], run_at=DatabaseNow(2))
    assert int(announcement.wait()) != busy
    announcement.release(2)
    assert process.wait() == 0
    assert "2 succeeded" in process.output


def get_old_version_child(process):
    """Return the pid of the process's child once it runs 0.1.0's entry module, otherwise None."""
    [child] = process.children() or [None]
    command = Path(f"/proc/{child}/cmdline").read_text() if child else ""
    return child if "\0django_leasequeue.worker.child\0" in command else None


@pytest.mark.slow
@pytest.mark.parametrize("unpacked", ["0.1.0", "0.2.0.dev0"], indirect=True)
def test_old_processes_beside_a_timed_pause(run, tmp_path):
    drain = "call_command('runjobs', '--drain', '--in-process')"
    run(
        "new",
        "call_command('migrate', verbosity=0)",
        "for name in 'ab': Queue.objects.pause(name, until=3600)",
        "for name in 'ab': tasks.note.using(queue=name).dispatch(path, name)",
    )
    run("old", drain, "assert Queue.objects.resume('b') and Queue.objects.pause('b')")
    assert not (tmp_path / "log").exists()
    run(
        "new",
        "from django_leasequeue.testing import run_jobs",
        "assert run_jobs(exclude='a', through=7200) == []",
    )
    run("old", drain)
    assert (tmp_path / "log").read_text().split() == ["a", "old"]


@pytest.mark.slow
@pytest.mark.parametrize("unpacked", ["0.1.0", "0.2.0.dev0"], indirect=True)
def test_old_processes_beside_jobs_that_wait_for_signals(run):
    drain = "call_command('runjobs', '--drain', '--in-process')"
    run(
        "new",
        "call_command('migrate', verbosity=0)",
        "jobs = [tasks.wait_for_approval.dispatch().job for _ in 'ab']",
        drain,
        "jobs[0].signal('approval', 'yes')",
    )
    run(
        "old",
        drain,
        "signalled, waiting = Job.objects.order_by('pk')",
        "assert 'AttributeError' in signalled.errors[0]['exception_class']",
        "assert waiting.claims == 1 and waiting.why() and signalled.timeline()",
        "Job.objects.filter(pk=waiting.pk).remove()",
        "assert Step.objects.get().job == signalled",
    )
    run(
        "new",
        "Job.objects.all().run_now()",
        drain,
        "assert Job.objects.get().result == 'yes'",
    )


@pytest.mark.slow
@pytest.mark.parametrize("unpacked", ["0.1.0", "0.2.0.dev0"], indirect=True)
def test_old_worker_beside_a_timed_worker(
    run, start, announcement, monkeypatch, tmp_path
):
    run("new", "call_command('migrate', verbosity=0)", "tasks.fill_more(path)")
    monkeypatch.setenv("LEASEQUEUE_TEST_ANNOUNCEMENT", announcement.path)
    workers = [
        start(version, "runjobs", option, "--threads=2", "--verbosity=0")
        for version, option in [("old", "--drain"), ("new", "--for=5m")]
    ]
    wait_for_overlapping_workers(workers, announcement)
    runs = [line.split() for line in (tmp_path / "log").read_text().splitlines()]
    assert len(runs) == len({word for word, _ in runs}) == 200
    assert {version for _, version in runs} == {"old", "new"}


@pytest.mark.server
@pytest.mark.parametrize(
    "unpacked", releases_since("0.2.0.dev0-eeaa279"), indirect=True
)
class TestLongWork:
    @pytest.fixture
    def run_stage(self, run, monkeypatch):
        module = "tests.released.long_work"
        monkeypatch.setenv(
            "LEASEQUEUE_TEST_SETTINGS", json.dumps({"TASK_MODULES": [module]})
        )
        return lambda version, name: run(
            version, f"import {module}", f"{module}.{name}()"
        )

    def test_paused_jobs_finish_after_the_upgrade(self, run_stage):
        run_stage("old", "pause_old_jobs")
        run_stage("new", "finish_old_jobs")

    @pytest.mark.slow
    def test_old_version_takes_no_new_record_for_a_result(self, run_stage):
        run_stage("new", "pause_new_jobs")
        run_stage("old", "try_new_jobs")
        run_stage("new", "finish_refused_jobs")
