"""Smoke tests of the benchmarks, which run on their own database server.

Each measurement must produce a figure, and no job may run twice.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing

import pytest
from django.conf import settings

from benchmarks.harness.database import temporary_database
from benchmarks.harness.killable import Worker
from benchmarks.job_cost.kinds import KINDS
from benchmarks.optimizations.paths import OPTIMIZATIONS
from benchmarks.peers.system import load_system
from tests.released import history
from tests.released.releases import LATEST
from tests.support.helpers import eventually
from tests.support.processes import ROOT

pytestmark = pytest.mark.slow


def run_benchmark(benchmark, *options, **variables):
    result = subprocess.run(
        [sys.executable, "-m", f"benchmarks.{benchmark}", *options],
        cwd=ROOT,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        timeout=800,
    )
    assert result.returncode == 0, result.stderr
    return result


def test_speed_benchmark():
    options = ["--db", settings.DATABASE, "--n=20", "--turns=1"]
    table = run_benchmark("speed", *options).stdout
    rates = dict(re.findall(r"\n\| ([\w ]+) \| ([\d,.]+) jobs/s", table))
    assert list(rates) == ["real jobs", "dispatch one", "dispatch many", "drain"]
    assert "0.0" not in rates.values()
    # A job may start before its dispatch has returned.
    assert re.search(r"\n\| pick-up \| -?[\d,.]+ ms", table), table


def test_job_cost_benchmark():
    options = ["--db", settings.DATABASE, "--n=20", "--turns=1", "--only=single"]
    table = run_benchmark("job_cost", *options).stdout
    assert re.search(r"\n\| single \| this checkout( \| [\d,.]+){3}", table), table


@pytest.mark.skipif(
    not (ROOT / ".git").exists(),
    reason="Requires a Git checkout, to compare two commits",
)
@pytest.mark.parametrize("against", ["--against=HEAD", "--against-no-reset"])
def test_job_cost_benchmark_compares_each_kind_with_another_version(against):
    options = ["--db", settings.DATABASE, "--n=20", "--turns=1", against]
    table = run_benchmark("job_cost", *options).stdout
    assert re.findall(r"(\w+) \| ratio(?: \| [\d.]+){3}", table) == list(KINDS)


def test_disk_space_benchmark():
    options = ["--db", settings.DATABASE, "--n", "40", "--days", "2"]
    table = run_benchmark("disk_space", *options).stdout
    assert re.search(r"\n\| 2 \| 40 \| [\d.]+ \| [1-9]", table), table


@pytest.mark.parametrize("name", OPTIMIZATIONS)
def test_optimizations_benchmark(name):
    database = OPTIMIZATIONS[name].database
    if "cache" in name:
        pytest.importorskip("redis")
        if not shutil.which("redis-server"):
            pytest.skip("redis-server is not installed")
        # Only SQLite's environment has the cache clients.
        database = "sqlite"
    if database != settings.DATABASE:
        pytest.skip("The optimization is measured on another database")
    options = ["--only", name, "--db", database, "--n=20", "--turns=1"]
    rows = run_benchmark("optimizations", *options).stdout
    assert re.match(rf"\| {name} \| {database} \| [^|]+( \| -?[\d.]+){{3}} \|", rows), (
        rows
    )


@pytest.mark.parametrize("is_beside_last_release", [False, True])
def test_limits_benchmark_with_killed_workers(is_beside_last_release, tmp_path):
    """No limit is exceeded and no slot leaks, whichever worker is killed or replaced."""
    options = ["--db", settings.DATABASE, "--seconds", "5"]
    if is_beside_last_release:
        history.export(LATEST.commit, ["django_leasequeue"], tmp_path)
        options += ["--beside", tmp_path]
    result = run_benchmark("limits", *options)
    assert "Problems: 0." in result.stdout, result.stdout


@pytest.mark.skipif(
    settings.DATABASE in ("mariadb", "mysql"),
    reason="Runs on SQLite and PostgreSQL only, to save time",
)
def test_long_drain_benchmark():
    result = run_benchmark("long_drain", "--db", settings.DATABASE, "--n", "300")
    assert re.search(r"\n\| 300 \| [\d,]+ \| \d+ \|", result.stdout), result.stdout


@pytest.mark.skipif(settings.DATABASE != "postgres", reason="Requires PostgreSQL")
def test_vacuum_benchmark():
    result = run_benchmark("vacuum", "--n", "1000")
    assert re.search(r"\n\| 0.02( \| [\d.]+){3} \|", result.stdout), result.stdout


@pytest.mark.skipif(
    settings.DATABASE in ("sqlite", "mysql"),
    reason="Runs on PostgreSQL and MariaDB only: SQLite has no statement counter",
)
def test_idle_worker_benchmark():
    # Five seconds is enough for the worker to send a statement even on a busy machine.
    options = ["--db", settings.DATABASE, "--seconds", "5", "--settling", "0"]
    result = run_benchmark("idle", *options)
    [row] = re.findall(rf"\| {settings.DATABASE} \| (.*) \|", result.stdout)
    statements, *shares = row.split(" | ")
    assert float(statements) > 0
    assert len(shares) == 3


@pytest.mark.skipif(
    settings.DATABASE != "postgres",
    reason="The other queues are compared on PostgreSQL",
)
def test_peers_benchmark():
    """Other queue systems that aren't installed are skipped, with a hint on how to install them."""
    result = run_benchmark(
        "peers",
        "--systems",
        "leasequeue,celery",
        "--n",
        "20",
        "--only",
        "real|one|drain 1",
    )
    # Measurements that were skipped get no column.
    head = "\n| system | real jobs, CONN_MAX_AGE 0 | real jobs, None | dispatch one | drain"
    assert head in result.stdout
    assert re.search(r"\n\| leasequeue \| [\d,]+ \(default\) \| \d", result.stdout)
    if commands := load_system("celery").missing_install_commands():
        assert f"celery is skipped: {commands[0]}" in result.stderr


@pytest.mark.skipif(
    settings.DATABASE != "postgres",
    reason="The other queues are compared on PostgreSQL",
)
def test_peers_limits_benchmark():
    options = ["--systems", "leasequeue", "--only", "limit 4|step"]
    options += ["--n", "100", "--seconds", "0.1", "--place", "far"]
    table = run_benchmark("peers.limits", *options).stdout
    rest = r" \([\d.]+ round trips\) \|\n"
    assert re.search(r"\| one key of limit 4 \| [\d,]+/s" + rest, table), table
    assert re.search(r"\| a step of one job \| [\d.]+ ms" + rest, table), table


@pytest.mark.skipif(
    settings.DATABASE != "postgres",
    reason="The other queues are compared on PostgreSQL",
)
def test_peers_long_jobs_benchmark():
    table = run_benchmark("peers.long_jobs", "--only=loop|sleep", "--n=2").stdout
    assert re.findall(r"\n\| leasequeue, (\w+) \| \d", table) == ["loop", "sleep"]


@pytest.mark.skipif(
    settings.DATABASE != "postgres",
    reason="The other queues are compared on PostgreSQL",
)
def test_peers_waiting_benchmark():
    options = ["--only", "leasequeue, (threads$|async, pool)", "--processes", "1"]
    table = run_benchmark(
        "peers.waiting", *options, "--at-once=4", "--seconds=2"
    ).stdout
    rates = dict(re.findall(r"\n\| leasequeue, ([\w, ]+) \| (\d+) \|", table))
    assert list(rates) == ["threads", "async, pool"], table
    assert all(int(rate) > 0 for rate in rates.values())


@pytest.mark.skipif(
    settings.DATABASE == "sqlite", reason="SQLite allows one writer at a time"
)
def test_dedup_storm_benchmark():
    option_values = {"--added": 10, "--lost": 1, "--dispatchers": 2, "--workers": 1}
    options = [str(part) for pair in option_values.items() for part in pair]
    # The benchmark creates and drops a database, so it must not use this test run's database name.
    run_name = f"storm{os.getpid()}"
    result = run_benchmark(
        "dedup_storm", "--remove", *options, LEASEQUEUE_TEST_RUN=run_name
    )
    cells = [
        cell.strip() for cell in result.stdout.splitlines()[0].strip("|").split("|")
    ]
    assert cells[:3] == [settings.DATABASE, "removed", "alone"]
    assert int(cells[4]) >= 10
    assert int(cells[5]) >= 1


@pytest.mark.skipif(settings.DATABASE != "sqlite", reason="Always uses SQLite")
def test_startup_benchmark():
    table = run_benchmark("startup", "--turns", "1", "--only", "migrate").stdout
    assert re.search(r"\n\| migrate( \| [\d.]+ s){2} \| [\d.]+ \| [1-9]", table), table


def test_preload_benchmark():
    options = ["--turns=1", "--modules=5", "--memory-jobs=20", "--cpu-jobs=4"]
    result = run_benchmark("preload", "--db", settings.DATABASE, *options)
    workers = ["runjobs", "runjobs --preload"]
    if commands := load_system("celery").missing_install_commands():
        assert f"Celery is skipped: {commands[0]}" in result.stderr
    else:
        workers.append("Celery with beat")
    rows = re.findall(r"^\| (.+) \| ([\d,]+) \| ([\d.]+) \|$", result.stdout, re.M)
    assert [name for name, _, _ in rows] == workers
    plain, preloaded = (float(seconds) for _, _, seconds in rows[:2])
    assert 0 < preloaded < plain
    assert re.search(r"\n\| memory \| runjobs \| 0\.\d+ \| at most 0.4", result.stdout)


@pytest.mark.skipif(settings.DATABASE != "sqlite", reason="Always uses SQLite")
def test_chaos_worker_tells_children_from_the_fork_server(tmp_path):
    with (
        temporary_database("sqlite") as db_settings,
        closing(Worker(0, db_settings, tmp_path, preload=True)) as worker,
    ):

        def wait_for_children(*kinds):
            eventually(lambda: sorted(worker.child_kinds().values()) == list(kinds))
            return worker.children()

        children = wait_for_children("forked", "forked")
        fork_server = worker.fork_server()
        assert fork_server not in (None, worker.process.pid, *children)
        # The supervisor takes a child for lost if its fork isn't reported in time.
        eventually(lambda: worker.output().count("is ready") == 2)
        worker.signal(signal.SIGKILL, [fork_server])
        assert wait_for_children("orphaned", "orphaned") == children
        assert worker.fork_server() is None
        worker.signal(signal.SIGKILL, children[:1])
        assert children[1] in wait_for_children("orphaned", "spawned")
