"""The options of `python3 -m tests`."""

import os
import re
import subprocess
import sys
from collections import Counter

import pytest

from example_project import bootstrap
from tests.__main__ import DATABASES, Session, parse
from tests.support.databases.server_programs import ServerMissing
from tests.support.processes import ROOT
from tests.support.runner import matrix, suite_runs, system_packages, wine
from tests.support.runner.system_packages import Interpreter


def test_unknown_database_error_lists_the_valid_ones(capsys):
    with pytest.raises(SystemExit):
        parse(["--db", "sqlite,typo"])
    message = capsys.readouterr().err
    assert f"no such database: typo; there are {', '.join(DATABASES)}" in message


def count_runs_per_file(parts):
    """Return a Counter of how many of these suite parts run each test file."""
    counts = Counter()
    for part, arguments in parts.items():
        if part == matrix.OLDER_CELERY_PART:
            continue  # This part repeats another one.
        counts.update(matrix.list_files(arguments))
    return counts


FILES = {str(file.relative_to(ROOT)) for file in ROOT.glob("tests/**/test_*.py")}
SERVERLESS_DIRS = (
    "tests/unit/",
    "tests/browser/",
    "tests/released/",
    "tests/functions/",
)
FULL_MATRIX_DATABASES = ["sqlite", *matrix.NEWEST_SERVERS, *matrix.OLDER_SERVERS]


def test_every_file_is_run_once():
    """Each file runs on SQLite by default, and on each newest server in the full matrix."""
    assert count_runs_per_file(matrix.default_parts("sqlite")) == Counter(
        FILES - {matrix.BENCHMARK_TESTS}
    )
    with_a_server = {file for file in FILES if not file.startswith(SERVERLESS_DIRS)}
    for database in matrix.NEWEST_SERVERS:
        parts = matrix.full_matrix_parts(database, is_newest=True, is_oldest=False)
        assert count_runs_per_file(parts) == Counter(with_a_server)


def test_files_left_to_the_matrix_run_on_another_server():
    on_servers = set()
    for database in set(DATABASES) - {"sqlite"}:
        on_servers.update(count_runs_per_file(matrix.default_parts(database)))
    for files in matrix.MATRIX_ONLY_TESTS.values():
        assert set(files) <= on_servers


def test_tests_skipped_on_mysql_run_on_mariadb():
    expected = {*matrix.SQL_TESTS, *matrix.DATABASE_SPECIFIC_TESTS}
    expected -= {*matrix.MATRIX_ONLY_TESTS["mariadb"]}
    assert expected <= set(count_runs_per_file(matrix.default_parts("mariadb-11.8")))


@pytest.mark.parametrize("database", [*DATABASES, "mariadb-10.11"])
def test_race_tests_run_on_every_database(database):
    races = {file for file in FILES if file.startswith(matrix.RACE_TESTS)}
    races -= {*matrix.WORKER_RACE_TESTS}
    assert races <= set(
        count_runs_per_file(matrix.default_parts(database, is_matrix=True))
    )
    assert races <= set(count_runs_per_file(matrix.default_parts(database)))


@pytest.mark.parametrize("database", FULL_MATRIX_DATABASES)
@pytest.mark.parametrize("place", [(True, False), (False, True), (False, False), None])
def test_parts_are_known_and_list_existing_paths_once(database, place):
    if place is None:
        parts = matrix.default_parts(database)
    else:
        parts = matrix.full_matrix_parts(
            database, is_newest=place[0], is_oldest=place[1]
        )
    assert set(count_runs_per_file(parts).values()) <= {1}
    for part, words in parts.items():
        assert part in matrix.PARTS
        for word in words:
            assert (ROOT / word.removeprefix("--ignore=")).exists()


def create_session(arguments, *minor_versions):
    """Return a Session that has found and set up these versions of Python 3."""
    session = Session(parse(list(arguments)))
    for minor in minor_versions:
        python = Interpreter("python", (3, minor, 0), has_mimalloc=minor >= 13)
        session.installer.interpreters[python.series] = python
        session.installer.venv_pythons[python.series] = python.path
    return session


@pytest.mark.parametrize(
    ("flag", "minor", "allocator"),
    [
        ("--checks", 13, "mimalloc"),
        ("--checks", 11, "pymalloc"),
        ("--matrix", 13, "pymalloc"),
    ],
)
def test_only_the_default_run_uses_mimalloc_if_available(flag, minor, allocator):
    run = create_session([flag], minor).build_run(f"3.{minor}", "sqlite", "units", [])
    assert run.environment["PYTHONMALLOC"] == allocator


def planned_run_names(*arguments):
    """Return the names of the runs planned for these arguments, given two Python versions."""
    session = create_session(arguments, 11, 13)
    session.plan_checks()
    session.plan({})
    return [run.name for run in [*session.preliminary_runs, *session.runs]]


def test_matrix_includes_chaos_tests_and_all_checks():
    names = planned_run_names("--matrix")
    for name in ("chaos sqlite", "chaos mariadb", "pyright", "docs", "lint"):
        assert names.count(name) == 1
    assert not {"chaos sqlite", "docs"} & set(planned_run_names("--checks"))


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql", "mariadb"])
def test_matrix_runs_chaos_test_with_and_without_preloading(kind):
    session = create_session(["--matrix"], 11, 13)
    session.plan({})
    commands = {run.name: run.command for run in session.runs}
    plain = commands[f"chaos {kind}"]
    assert plain[-2:] == ["--db", kind]
    assert commands[f"chaos {kind} --preload"] == [*plain, "--preload"]


@pytest.mark.parametrize("flag", ["--checks", "--matrix"])
def test_browser_and_project_tests_run_with_the_checks(flag):
    slow = {"3.13 6.1 sqlite browser", "3.13 6.1 sqlite projects"}
    assert slow <= set(planned_run_names(flag))
    assert not slow & set(planned_run_names())


@pytest.mark.parametrize(
    ("arguments", "skips_slow"),
    [(["--checks"], True), (["--matrix"], False), (["--", "tests/unit"], False)],
)
def test_slow_tests_run_in_the_matrix_and_when_chosen(arguments, skips_slow):
    session = create_session(arguments, 13)
    session.plan({})
    runs = [run for run in session.runs if run.is_pytest]
    assert {"not slow" in run.command for run in runs} == {skips_slow}
    assert any("slow" in sentence for sentence in session.skip_messages) == skips_slow


def test_only_the_chosen_tests_run():
    path = "tests/unit/support/test_command.py"
    names = planned_run_names("--db", "mysql-8.4", "--", path, "-x")
    assert names == ["3.11 5.2 mysql-8.4 chosen", "3.13 6.1 mysql-8.4 chosen"]


def planned_runs(*arguments):
    """Return the runs planned for these arguments, by database and part."""
    session = create_session(arguments, 13)
    session.plan({})
    return {tuple(run.name.split()[2:]): run for run in session.runs if run.is_pytest}


@pytest.mark.parametrize(
    "arguments",
    [[], ["--", "tests"], ["--", "tests/celery/run/test_workers.py::test_x"]],
)
def test_celery_tests_run_with_their_settings_on_every_database(arguments):
    runs = {
        key: run
        for key, run in planned_runs(*arguments).items()
        if any(word.startswith(matrix.CELERY_TESTS) for word in run.command)
    }
    older = ("sqlite", matrix.OLDER_CELERY_PART)
    assert runs.keys() == {older, *((database, "celery") for database in DATABASES)}
    for key, run in runs.items():
        assert matrix.CELERY_SETTINGS in run.command
        path = run.environment.get("PYTHONPATH", "")
        assert (matrix.OLDER_CELERY_PART in path) == (key == older)


@pytest.mark.parametrize("flag", ["--matrix", "--sample=1"])
def test_oldest_python_runs_postgres_with_psycopg2(flag):
    session = create_session([flag], 11, 13)
    session.plan({})
    [run] = [run for run in session.runs if "LEASEQUEUE_TEST_DRIVER" in run.environment]
    assert run.name.startswith("3.11 5.2 postgres")


@pytest.mark.parametrize(("minor", "missing"), [(11, "3.13"), (13, "3.11")])
def test_sample_requires_the_oldest_and_a_recent_python(minor, missing, monkeypatch):
    installed = {f"3.{minor}": Interpreter("python", (3, minor, 0))}
    monkeypatch.setattr(system_packages, "find_interpreter", installed.get)
    installer = Session(
        parse(["--sample=1", "--require-all", "--no-install"])
    ).installer
    installer.find_pythons()
    with pytest.raises(bootstrap.CannotInstall, match=f"Python {missing} is missing"):
        installer.install_pythons()


@pytest.mark.parametrize(
    ("arguments", "programs"),
    [
        ([], {"postgres", "mysql", "mariadb-11.8"}),
        (["--matrix"], {*matrix.NEWEST_SERVERS, *matrix.OLDER_SERVERS}),
        (["--db=mariadb"], {"mariadb"}),
        (["--db=sqlite"], set()),
        (["--no-install"], set()),
    ],
)
def test_installs_are_announced_first(
    arguments, programs, monkeypatch, tmp_path, capsys
):
    def ensure_server(name, *, install):
        assert not install
        raise ServerMissing

    monkeypatch.setattr(system_packages, "ensure_server", ensure_server)
    monkeypatch.setattr(bootstrap, "VENV_DIR", tmp_path)
    assert Session(parse([*arguments, "--dry-run"])).main() == 0
    output = capsys.readouterr().out
    names = re.findall(r"^  ((?:postgres|mysql|mariadb)[-.\d]*) ", output, re.M)
    assert set(names) == programs
    total, *sizes = map(int, re.findall(r"(\d+) MB", output.replace(",", "")))
    assert total == sum(sizes) > 0
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("arguments", "installs_wine"),
    [
        (["--matrix"], True),
        (["--db=sqlite", "--", f"{matrix.WINE_TESTS}::test_demo"], True),
        (["--matrix", "--db=mysql-9"], False),
        (["--checks"], False),
        (["--checks", "--sample=1"], False),
    ],
)
def test_wine_is_installed_only_for_its_tests(arguments, installs_wine):
    assert ("wine" in create_session(arguments).installer.get_tools()) == installs_wine


@pytest.mark.parametrize("flags", [[], ["--require-all"]])
def test_wine_tests_report_that_they_need_micromamba(flags, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(wine, "PYTHON_DIR", tmp_path / "python")
    monkeypatch.setattr(wine, "WHEEL_DIR", tmp_path / "wheels")
    session = create_session([*flags, "--db=sqlite", "--", matrix.WINE_TESTS])
    session.installer.find_tools()
    [message] = session.failures if flags else session.skip_messages
    assert "wine: micromamba is needed" in message


def test_matrix_fails_for_a_test_that_every_run_skips(monkeypatch, tmp_path):
    (tmp_path / "test_never.py").write_text("import pytest; pytest.importorskip('no')")
    (tmp_path / "test_some.py").write_text(
        "import os, pytest\n"
        "if os.environ['RUN'] == 'a': pytest.skip(allow_module_level=True)\n"
        "def test_once(): os.environ['RUN'] == 'b' and pytest.skip()\n"
        "def test_never(): pytest.skip()\n"
        "@pytest.mark.parametrize('n', [1] if os.environ['RUN'] == 'b' else [])\n"
        "def test_one_case(n): pass\n"
        "@pytest.mark.parametrize('n', [])\n"
        "def test_no_case(n): pass\n"
    )
    for run in "abc":
        command = [sys.executable, "-m", "pytest", f"--junitxml={run}.xml"]
        env = {**os.environ, "RUN": run, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        subprocess.run(command, cwd=tmp_path, env=env)
    monkeypatch.setattr(suite_runs, "RESULTS_DIR", tmp_path)
    session = Session(parse(["--matrix", "--require-all"]))
    session.check_that_every_test_ran()
    names = [message.split()[-1] for message in session.failures]
    assert names == ["test_never", "test_some.test_never", "test_some.test_no_case"]


def test_chosen_celery_tests_run_apart_from_the_others():
    ours, celerys = (
        "tests/unit/support/test_command.py",
        "tests/celery/run/test_workers.py",
    )
    runs = planned_runs("--db", "mysql", "--", ours, "-k", "docs", celerys)
    assert {part: run.command[-3:] for (_, part), run in runs.items()} == {
        "chosen": ["-k", "docs", ours],
        "celery": ["-k", "docs", celerys],
    }
