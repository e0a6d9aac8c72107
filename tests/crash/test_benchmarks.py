"""The benchmarks run, on a server of their own: a figure for each measure, no job twice."""

import json
import os
import re
import subprocess
import sys

import pytest
from django.conf import settings

from benchmarks.peers.system import load
from tests.support.processes import ROOT


def run(benchmark, *options, **variables):
    done = subprocess.run(
        [sys.executable, "-m", f"benchmarks.{benchmark}", *options],
        cwd=ROOT,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        timeout=800,
    )
    assert done.returncode == 0, done.stderr
    return done


def test_the_speed_benchmark(tmp_path):
    figures = tmp_path / "figures.json"
    # Enough that a second process gets some.
    options = ["--n", "20", "--backlog", "3000", "--turns", "1", "--json", figures]
    # Most backlogs differ only in a column's value, most measures not by the database.
    only = "real|bare driver|dispatch many|drain, 2|prune"
    if settings.DATABASE == "postgres":
        only = "insert|dispatch one|drain|pick-up|paused"
    elif settings.DATABASE != "sqlite":
        only = "dispatch many|drain, 2"
    options += ["--only", only]
    done = run("speed", "--db", settings.DATABASE, *options)
    results = json.loads(figures.read_text())["results"]
    assert len(results) == done.stderr.count("1/1 ")
    for name, (figure,) in results.items():
        unit = {"pick-up": "ms", "prune": "rows/s"}.get(name.split()[0], "jobs/s")
        assert figure[unit] > 0
        assert f"| {name} |" in done.stdout


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="it compares two commits")
def test_the_sessions_benchmark():
    options = ["--n", "20", "--turns", "1", "--against", "HEAD", "--only", "one update"]
    done = run("sessions", "--db", settings.DATABASE, *options)
    assert re.search(r"\n\| one update( \| [\d,.]+){4} \|", done.stdout), done.stdout


def test_limits_under_kills():
    """No key ever runs more than its limit, whichever worker dies, and no slot stays behind."""
    done = run("limits", "--db", settings.DATABASE, "--seconds", "5")
    assert "Wrong: 0." in done.stdout, done.stdout


@pytest.mark.skipif(
    settings.DATABASE in ("mariadb", "mysql"),
    reason="SQLite and PostgreSQL tell whether it runs",
)
def test_a_long_drain():
    done = run("long_drain", "--db", settings.DATABASE, "--n", "300")
    assert re.search(r"\n\| 300 \| [\d,]+ \| \d+ \|", done.stdout), done.stdout


@pytest.mark.skipif(
    settings.DATABASE in ("sqlite", "mysql"),
    reason="a file counts no statements, MySQL does as MariaDB",
)
def test_the_idle_worker():
    # Long enough that a worker which a busy machine holds up has sent something.
    options = ["--db", settings.DATABASE, "--seconds", "5", "--settling", "0"]
    done = run("idle", *options)
    [row] = re.findall(rf"\| {settings.DATABASE} \| (.*) \|", done.stdout)
    statements, *shares = row.split(" | ")
    assert float(statements) > 0
    assert len(shares) == 3


@pytest.mark.skipif(
    settings.DATABASE != "postgres", reason="they are all on PostgreSQL"
)
def test_the_peers():
    """Those that are not installed are left out, and told how to get."""
    figured = run(
        "peers",
        "--systems",
        "raw_orm,leasequeue,celery",
        "--n",
        "20",
        "--only",
        "real|one|drain 1",
    )
    # Only systems in a Django project run real jobs, and what was not measured has no column.
    head = "\n| system | real jobs, CONN_MAX_AGE 0 | real jobs, None | dispatch one | drain"
    assert head in figured.stdout
    assert "\n| raw_orm | - | - | " in figured.stdout
    assert re.search(r"\n\| leasequeue \| [\d,]+ \(default\) \| \d", figured.stdout)
    if load("celery").missing():
        assert "celery is left out: pip install celery redis" in figured.stderr


@pytest.mark.skipif(
    settings.DATABASE != "sqlite", reason="tests/admin look at each database's plans"
)
def test_the_admin():
    """Its pages are opened with few and more jobs, and one table tells both."""
    options = ["--rows", "2000", "--turns", "1", "--only", "failed of a group"]
    done = run("admin", "--db", "sqlite", *options)
    assert re.search(
        r"\n\| list: failed of a group \| \d+ \| [\d,]+ \|", done.stdout
    ), done.stdout


@pytest.mark.skipif(settings.DATABASE == "sqlite", reason="one writer at a time")
def test_a_storm_of_dedup_ids():
    asked = {"--added": 10, "--lost": 1, "--dispatchers": 2, "--workers": 1}
    options = [str(part) for pair in asked.items() for part in pair]
    # It makes and removes a database, which must not be this one.
    own = f"storm{os.getpid()}"
    done = run("dedup_storm", "--remove", *options, LEASEQUEUE_TEST_RUN=own)
    cells = [cell.strip() for cell in done.stdout.splitlines()[0].strip("|").split("|")]
    assert cells[:3] == [settings.DATABASE, "removed", "alone"]
    assert int(cells[4]) >= 10
    assert int(cells[5]) >= 1
