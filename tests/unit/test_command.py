"""The options of `python3 -m tests`."""

from collections import Counter

import pytest

from tests.__main__ import DATABASES, Session, parse
from tests.support.processes import ROOT
from tests.support.runner import matrix


def test_a_database_that_does_not_exist_is_told_with_those_that_do(capsys):
    with pytest.raises(SystemExit):
        parse(["--db", "sqlite,typo"])
    message = capsys.readouterr().err
    assert f"no such database: typo; there are {', '.join(DATABASES)}" in message


def run_by(parts):
    """Return how often each file of tests is run by these parts: path -> number."""
    counts = Counter()
    for words in parts.values():
        ignored = [word.removeprefix("--ignore=") for word in words if word[0] == "-"]
        for word in words:
            path = ROOT / word
            files = path.rglob("test_*.py") if path.is_dir() else [path]
            names = [str(file.relative_to(ROOT)) for file in files if word[0] != "-"]
            counts.update(name for name in names if not name.startswith(tuple(ignored)))
    return counts


FILES = {str(file.relative_to(ROOT)) for file in ROOT.glob("tests/*/test_*.py")}
WITHOUT_A_SERVER = ("tests/unit/", "tests/browser/")
WHOLE = ["sqlite", *matrix.NEWEST_SERVERS, *matrix.OLDER_SERVERS]


def test_every_file_is_run_once():
    """On SQLite in the usual run, on the newest server of each kind in the whole matrix."""
    assert run_by(matrix.usual("sqlite")) == Counter(FILES - {matrix.BENCHMARKS})
    with_a_server = {file for file in FILES if not file.startswith(WITHOUT_A_SERVER)}
    for database in matrix.NEWEST_SERVERS:
        parts = matrix.whole(database, is_newest=True, is_oldest=False)
        elsewhere = [] if database.startswith("postgres") else matrix.ABOUT_PROCESSES
        assert run_by(parts) == Counter(with_a_server - {*elsewhere})


def test_what_mysql_leaves_out_runs_on_mariadb():
    wanted = {*matrix.STATEMENTS, *matrix.PER_DATABASE}
    assert wanted <= set(run_by(matrix.usual("mariadb-11.8")))


@pytest.mark.parametrize("database", [*DATABASES, "mariadb-10.11"])
def test_races_meet_every_database(database):
    races = {file for file in FILES if file.startswith(matrix.RACES)}
    races -= {*matrix.RACES_OF_WORKERS}
    assert races <= set(run_by(matrix.usual(database, is_matrix=True)))
    assert races <= set(run_by(matrix.usual(database)))


@pytest.mark.parametrize("database", WHOLE)
@pytest.mark.parametrize("place", [(True, False), (False, True), (False, False), None])
def test_what_a_part_names_exists_and_parts_have_their_order(database, place):
    if place is None:
        parts = matrix.usual(database)
    else:
        parts = matrix.whole(database, is_newest=place[0], is_oldest=place[1])
    assert set(run_by(parts).values()) <= {1}
    for part, words in parts.items():
        assert part in matrix.PARTS
        for word in words:
            assert (ROOT / word.removeprefix("--ignore=")).exists()


def planned(*words):
    """Return the names of the runs that a call would start, of two Pythons."""
    session = Session(parse(list(words)))
    session.program_of = {"3.11": "old", "3.13": "new"}
    session.plan_checks()
    session.plan({})
    return [run.name for run in [*session.first, *session.runs]]


def test_the_matrix_has_chaos_and_all_checks_besides():
    names = planned("--matrix")
    for name in ("chaos sqlite", "chaos mariadb", "pyright", "docs", "lint"):
        assert names.count(name) == 1
    assert not {"chaos sqlite", "docs"} & set(planned("--checks"))


@pytest.mark.parametrize("flag", ["--checks", "--matrix"])
def test_the_browser_and_the_projects_come_with_the_checks(flag):
    slow = {"3.13 6.1 sqlite browser", "3.13 6.1 sqlite projects"}
    assert slow <= set(planned(flag))
    assert not slow & set(planned())


@pytest.mark.parametrize(
    ("words", "skips_slow"),
    [(["--checks"], True), (["--matrix"], False), (["--", "tests/unit"], False)],
)
def test_slow_tests_run_in_the_matrix_and_when_chosen(words, skips_slow):
    session = Session(parse(words))
    session.program_of = {"3.13": "new"}
    session.plan({})
    runs = [run for run in session.runs if run.is_pytest]
    assert {"not slow" in run.command for run in runs} == {skips_slow}
    assert any("slow" in sentence for sentence in session.left_out) == skips_slow


def test_chosen_tests_run_alone():
    path = "tests/unit/test_command.py"
    names = planned("--db", "mysql-8.4", "--", path, "-x")
    assert names == ["3.13 6.1 mysql-8.4 chosen", "3.11 5.2 mysql-8.4 chosen"]
