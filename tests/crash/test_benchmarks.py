"""Smoke tests of the benchmarks, which run on their own database server.

Each measurement must produce a figure, and no job may run twice.
"""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import closing

import pytest
from django.conf import settings

from benchmarks.chaos.workers import Worker
from benchmarks.database import temporary_database
from benchmarks.job_cost.kinds import KINDS
from benchmarks.optimizations import OPTIMIZATIONS
from benchmarks.peers.system import load_system
from tests.support.helpers import eventually
from tests.support.processes import ROOT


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


def test_speed_benchmark(tmp_path):
    figures = tmp_path / "figures.json"
    # The backlog is large enough for a second process to get some of the jobs.
    options = ["--n", "20", "--backlog", "3000", "--turns", "1", "--json", figures]
    # Run only a subset: most backlogs differ only in one column's value, and most
    # measurements run the same code on every database.
    only = "real|bare driver|dispatch many|drain, 2|prune"
    if settings.DATABASE == "postgres":
        only = "insert|dispatch one|drain|pick-up|paused"
    elif settings.DATABASE != "sqlite":
        only = "dispatch many|drain, 2"
    options += ["--only", only]
    result = run_benchmark("speed", "--db", settings.DATABASE, *options)
    results = json.loads(figures.read_text())["results"]
    assert len(results) == result.stderr.count("1/1 ")
    for name, (figure,) in results.items():
        unit = {"pick-up": "ms", "prune": "rows/s"}.get(name.split()[0], "jobs/s")
        assert figure[unit] > 0
        assert f"| {name} |" in result.stdout


def test_job_cost_benchmark():
    options = ["--db", settings.DATABASE, "--n=20", "--turns=1", "--only=single"]
    table = run_benchmark("job_cost", *options).stdout
    assert re.search(r"\n\| single \| this checkout( \| [\d,.]+){3}", table), table


@pytest.mark.slow
@pytest.mark.skipif(
    not (ROOT / ".git").exists(),
    reason="Requires a Git checkout, to compare two commits",
)
@pytest.mark.parametrize("against", ["--against=HEAD", "--against-no-reset"])
def test_job_cost_benchmark_compares_each_kind_with_another_version(against):
    options = ["--db", settings.DATABASE, "--n=20", "--turns=1", against]
    table = run_benchmark("job_cost", *options).stdout
    assert re.findall(r"(\w+) \| ratio(?: \| [\d.]+){3}", table) == list(KINDS)


@pytest.mark.slow
def test_disk_space_benchmark():
    options = ["--db", settings.DATABASE, "--n", "40", "--days", "2"]
    table = run_benchmark("disk_space", *options).stdout
    assert re.search(r"\n\| 2 \| 40 \| [\d.]+ \| [1-9]", table), table


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZATIONS)
def test_optimizations_benchmark(name):
    if OPTIMIZATIONS[name].database != settings.DATABASE:
        pytest.skip("The optimization is measured on another database")
    result = run_benchmark("optimizations", "--only", name, "--n=20", "--turns=1")
    assert float(result.stdout.split("|")[4]) > 0


@pytest.mark.slow
def test_many_workers_benchmark():
    options = ["--workers=1", "--processes=2", "--seconds=0.5", "--settling=0"]
    result = run_benchmark("many_workers", "--db", settings.DATABASE, *options)
    assert re.search(r"\| idle: statements a second \| [1-9]", result.stdout)
    assert "| 20 jobs a second: processes woken |" in result.stdout


@pytest.mark.slow
def test_limit_speed_benchmark():
    options = ["--db", settings.DATABASE, "--n", "600", "--seconds", "0.1"]
    if settings.DATABASE == "sqlite":
        options += ["--only", "50 keys|link|due in an hour"]
    else:
        options += ["--only", "link of", "--place", "far", "--against", ROOT]
    table = run_benchmark("limit_speed", *options).stdout
    link = r"\n\| a link of a chain \| this checkout \| [\d,.]+ ms \|"
    if settings.DATABASE == "sqlite":
        assert re.search(link, table), table
        assert re.search(r"\| 50 keys and a rate \| this checkout \| [\d.]+ \(", table)
    else:
        # A link can't start before its predecessor's outcome has reached the server.
        assert float(re.search(link + r" ([\d.]+) \|", table)[1]) >= 1, table
        assert f"| a link of a chain | {ROOT} |" in table


def test_limits_benchmark_with_killed_workers():
    """No key exceeds its concurrency limit and no slot leaks, whichever worker is killed."""
    result = run_benchmark("limits", "--db", settings.DATABASE, "--seconds", "5")
    assert "Problems: 0." in result.stdout, result.stdout


@pytest.mark.skipif(
    settings.DATABASE in ("mariadb", "mysql"),
    reason="Runs on SQLite and PostgreSQL only, to save time",
)
def test_long_drain_benchmark():
    result = run_benchmark("long_drain", "--db", settings.DATABASE, "--n", "300")
    assert re.search(r"\n\| 300 \| [\d,]+ \| \d+ \|", result.stdout), result.stdout


@pytest.mark.slow
@pytest.mark.skipif(settings.DATABASE == "sqlite", reason="Requires a database server")
def test_held_snapshot_benchmark():
    result = run_benchmark("held_snapshot", "--db", settings.DATABASE, "--jobs", "100")
    assert re.search(r"\n\| idle poll( \| \d+){3} \|", result.stdout), result.stdout


@pytest.mark.slow
@pytest.mark.skipif(settings.DATABASE == "sqlite", reason="Requires a database server")
def test_held_snapshot_benchmark_with_limits():
    arguments = ["--db", settings.DATABASE, "--limits", "--jobs", "100"]
    result = run_benchmark("held_snapshot", *arguments)
    assert re.search(r"\n\| one rate( \| [\d,]+){4} \|", result.stdout), result.stdout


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
        "raw_orm,leasequeue,celery",
        "--n",
        "20",
        "--only",
        "real|one|drain 1",
    )
    # Only systems inside a Django project run the "real jobs" measurement, and
    # measurements that were skipped get no column.
    head = "\n| system | real jobs, CONN_MAX_AGE 0 | real jobs, None | dispatch one | drain"
    assert head in result.stdout
    assert "\n| raw_orm | - | - | " in result.stdout
    assert re.search(r"\n\| leasequeue \| [\d,]+ \(default\) \| \d", result.stdout)
    if commands := load_system("celery").missing_install_commands():
        assert f"celery is skipped: {commands[0]}" in result.stderr


@pytest.mark.skipif(
    settings.DATABASE != "postgres",
    reason="The other queues are compared on PostgreSQL",
)
@pytest.mark.slow
def test_peers_limits_benchmark():
    options = ["--systems", "leasequeue,raw_orm", "--only", "limit 4|step"]
    options += ["--n", "100", "--seconds", "0.1", "--place", "far"]
    table = run_benchmark("peers.limits", *options).stdout
    # The cells of raw_orm are empty, because it has neither limits nor steps.
    rest = r" \([\d.]+ round trips\) \|  \|\n"
    assert re.search(r"\| one key of limit 4 \| [\d,]+/s" + rest, table), table
    assert re.search(r"\| a step of one job \| [\d.]+ ms" + rest, table), table


@pytest.mark.skipif(
    settings.DATABASE != "postgres",
    reason="The other queues are compared on PostgreSQL",
)
@pytest.mark.slow
def test_peers_waiting_benchmark():
    options = ["--only", "leasequeue, (threads$|async, pool)", "--processes", "1"]
    table = run_benchmark(
        "peers.waiting", *options, "--at-once=4", "--seconds=2"
    ).stdout
    rates = dict(re.findall(r"\n\| leasequeue, ([\w, ]+) \| (\d+) \|", table))
    assert list(rates) == ["threads", "async, pool"], table
    assert all(int(rate) > 0 for rate in rates.values())


@pytest.mark.skipif(
    settings.DATABASE != "sqlite",
    reason="Runs on SQLite only; tests/admin checks each database's query plans",
)
def test_admin_benchmark():
    """Admin pages are timed with a small and a larger number of jobs, and one table shows both."""
    options = ["--rows", "2000", "--turns", "1", "--only", "failed of a group"]
    result = run_benchmark("admin", "--db", "sqlite", *options)
    assert re.search(
        r"\n\| list: failed of a group \| \d+ \| [\d,]+ \|", result.stdout
    ), result.stdout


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


@pytest.mark.slow
def test_shares_benchmark():
    result = run_benchmark(
        "shares", "--db", settings.DATABASE, "--n=120", "--tenants=30"
    )
    assert re.findall(r"^\| (\d+) \|", result.stdout, re.M) == [
        "1",
        "12",
        "1",
        "3",
        "10",
        "1",
        "30",
    ]


@pytest.mark.slow
def test_on_call_benchmark():
    result = run_benchmark("on_call", "--db", settings.DATABASE, "--jobs", "1000")
    assert len(result.stdout.splitlines()) == 7


@pytest.mark.slow
@pytest.mark.skipif(settings.DATABASE != "sqlite", reason="Always uses SQLite")
def test_startup_benchmark():
    table = run_benchmark("startup", "--turns", "1", "--only", "migrate").stdout
    assert re.search(r"\n\| migrate( \| [\d.]+ s){2} \| [\d.]+ \| [1-9]", table), table


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="Requires Linux")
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


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="Requires Linux")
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
