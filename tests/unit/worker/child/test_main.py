"""Tests for how a child process receives its options and runs the project's setup code."""

import json
import os
import sys

import django
import pytest

from django_leasequeue.worker.child import __main__ as bootstrap_module
from django_leasequeue.worker.child.__main__ import (
    BOOTSTRAP_ENV_VAR,
    ChildBootstrap,
    _detect_management_script,
    build_child_command,
)


@pytest.fixture
def process(monkeypatch):
    """Let the test change sys.path, sys.argv, os.environ and `__main__`, then restore them."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "argv", [*sys.argv])
    monkeypatch.setattr(os, "environ", {**os.environ})
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    return monkeypatch


@pytest.mark.parametrize("python_path", [None, "/own"])
def test_child_uses_the_import_path_of_its_parent(process, python_path):
    os.environ.pop("PYTHONPATH", None)
    if python_path:
        os.environ["PYTHONPATH"] = python_path
    sys.path.insert(0, "")
    reading, writing = os.pipe()
    os.set_inheritable(reading, True)
    bootstrap = ChildBootstrap.create("{}", writing, 0, reading, reading)
    environment = bootstrap.build_environment()
    parents = [os.path.abspath(entry) for entry in sys.path]
    assert environment["PYTHONPATH"] == os.pathsep.join(parents)

    os.environ.update(environment)
    sys.path[:] = ["elsewhere"]
    taken = ChildBootstrap.from_environment()
    taken.configure_process()
    assert sys.path == parents
    assert os.environ.get("PYTHONPATH") == python_path
    assert not os.get_inheritable(reading)
    os.close(reading)
    os.close(writing)


def test_child_inherits_interpreter_flags_and_uses_safe_path(monkeypatch):
    monkeypatch.setattr(sys, "warnoptions", ["error"])
    monkeypatch.setattr(sys, "_xoptions", {"dev": True, "utf8": "1"})
    flags = ["-Werror", "-Xdev", "-Xutf8=1", "-P"]
    assert build_child_command(3) == [
        sys.executable,
        *flags,
        bootstrap_module.__file__,
        "3",
    ]


def test_child_accepts_bootstrap_data_from_other_releases(process):
    """A supervisor keeps running during an upgrade, and starts children of the new release."""
    data = {"options": "{}", "reports": 5, "control": 6, "board": 7, "watchdog": 8}
    data |= {"path": [], "python_path": None}
    os.environ[BOOTSTRAP_ENV_VAR] = json.dumps(data)
    assert ChildBootstrap.from_environment().program is None
    os.environ[BOOTSTRAP_ENV_VAR] = json.dumps({**data, "of_a_later_release": 1})
    assert ChildBootstrap.from_environment().reports == 5


# --- The parent's program


class ManagementUtility:
    """A stand-in for Django's ManagementUtility, which runs the worker's command."""

    def __init__(self, *argv):
        self.argv = argv

    def execute(self):
        return _detect_management_script()


@pytest.fixture
def fake_command_line(process, tmp_path):
    """Return a function that fakes this process's command line and returns its script path."""

    def start(*arguments_given, argv=None):
        process.setattr(sys, "orig_argv", ["python", "-Wdefault", *arguments_given])
        process.setattr(sys, "argv", argv or [*arguments_given])
        path = tmp_path / "manage.py"
        path.touch()
        process.setattr(sys.modules["__main__"], "__spec__", None)
        process.setattr(sys.modules["__main__"], "__file__", str(path), raising=False)
        return str(path)

    return start


def test_program_is_the_script_that_called_management_utility(
    fake_command_line, process
):
    path = fake_command_line("manage.py", "runjobs", "--drain")
    arguments = ["runjobs", "--drain"]
    assert ManagementUtility("x", "runjobs").execute() == (path, False, arguments)
    # No program is found outside ManagementUtility, as in a script that uses call_command().
    assert _detect_management_script() is None
    # The script removed its own option from sys.argv, and needs it again in the child.
    fake_command_line("manage.py", "runjobs", "--env=a", argv=["manage.py", "runjobs"])
    program = ManagementUtility("x", "runjobs").execute()
    assert program == (path, False, ["runjobs", "--env=a"])


def test_program_may_be_a_module(fake_command_line, process):
    fake_command_line(
        "-m", "django", "runjobs", argv=["/lib/django/__main__.py", "runjobs"]
    )
    spec = type("Spec", (), {"name": "django.__main__", "parent": "django"})
    process.setattr(sys.modules["__main__"], "__spec__", spec)
    program = ManagementUtility("x", "runjobs").execute()
    assert program == ("django.__main__", True, ["runjobs"])


def test_script_that_builds_its_own_command_line_is_not_rerun(fake_command_line):
    """Such a script may have done other things too, such as starting a web server."""
    fake_command_line("start_all.py")
    assert ManagementUtility("x", "runjobs").execute() is None


# --- Running the program again in the child


@pytest.fixture
def set_up(process, tmp_path):
    """Return a function that runs a script as a child does and returns the steps it took."""

    def run(source, problem=None):
        done = []

        def setup(set_prefix=True):
            done.append("setup")
            if problem:
                raise problem

        process.setattr(django, "setup", setup)
        process.setattr(sys, "done", done, raising=False)
        os.environ[BOOTSTRAP_ENV_VAR] = "{}"
        program = tmp_path / "manage.py"
        program.write_text(f"import os, sys\nimport django\n{source}")
        main = sys.modules["__main__"]

        def work():
            assert sys.modules["__main__"] is main
            assert BOOTSTRAP_ENV_VAR not in os.environ
            done.append("work")

        bootstrap = ChildBootstrap.create("{}", 0, 0, 0, 0)
        bootstrap.program, bootstrap.arguments = str(program), ["runjobs"]
        with pytest.raises(SystemExit) as exited:
            bootstrap.set_up_django(work)
        assert not exited.value.code
        assert django.setup is setup
        return done

    return run


def test_program_runs_until_it_calls_django_setup(set_up):
    source = (
        f"if __name__ == '__main__' and {BOOTSTRAP_ENV_VAR!r} in os.environ:\n"
        "    sys.done.append(sys.argv[1])\n"
        "    django.setup()\n"
        "    sys.done.append('the rest')\n"
    )
    assert set_up(source) == ["runjobs", "setup", "work"]


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("raise OSError('the port is in use')", OSError),
        ("sys.exit(0)", RuntimeError),
        ("", RuntimeError),
    ],
)
def test_no_job_runs_if_the_program_ends_before_django_setup(set_up, source, error):
    with pytest.raises(error, match=f"only once if {BOOTSTRAP_ENV_VAR}"):
        set_up(source)
    assert sys.done == []


def test_django_setup_error_is_raised_as_it_is(set_up):
    problem = ImportError("no_such_module")
    with pytest.raises(ImportError) as raised:
        set_up("django.setup()", problem)
    assert raised.value is problem
    assert not hasattr(problem, "__notes__")
    assert sys.done == ["setup"]
