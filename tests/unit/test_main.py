"""worker.child.__main__: how a child gets its options, and the project's own set-up."""

import json
import os
import sys

import django
import pytest

from django_leasequeue.worker.child import __main__ as bootstrap_module
from django_leasequeue.worker.child.__main__ import (
    VARIABLE,
    ChildBootstrap,
    _program,
    command,
)


@pytest.fixture
def process(monkeypatch):
    """Let the test change what belongs to this process as a whole."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "argv", [*sys.argv])
    monkeypatch.setattr(os, "environ", {**os.environ})
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    return monkeypatch


@pytest.mark.parametrize("python_path", [None, "/own"])
def test_a_child_imports_as_its_parent(process, python_path):
    os.environ.pop("PYTHONPATH", None)
    if python_path:
        os.environ["PYTHONPATH"] = python_path
    sys.path.insert(0, "")
    reading, writing = os.pipe()
    os.set_inheritable(reading, True)
    environment = ChildBootstrap.make("{}", writing, 0, reading).environment()
    parents = [os.path.abspath(entry) for entry in sys.path]
    assert environment["PYTHONPATH"] == os.pathsep.join(parents)

    os.environ.update(environment)
    sys.path[:] = ["elsewhere"]
    taken = ChildBootstrap.take()
    taken.apply()
    assert sys.path == parents
    assert os.environ.get("PYTHONPATH") == python_path
    assert not os.get_inheritable(reading)
    os.close(reading)
    os.close(writing)


def test_a_child_has_the_interpreters_flags_and_no_folder_of_its_own(monkeypatch):
    monkeypatch.setattr(sys, "warnoptions", ["error"])
    monkeypatch.setattr(sys, "_xoptions", {"dev": True, "utf8": "1"})
    flags = ["-Werror", "-Xdev", "-Xutf8=1", "-P"]
    assert command(3) == [sys.executable, *flags, bootstrap_module.__file__, "3"]


def test_children_of_other_releases_get_on_with_their_supervisor(process):
    """It runs on while the package is replaced, and starts new children by what it knows."""
    given = {"options": "{}", "reports": 5, "control": 6, "board": 7}
    given |= {"path": [], "python_path": None}
    os.environ[VARIABLE] = json.dumps(given)
    assert ChildBootstrap.take().program is None
    os.environ[VARIABLE] = json.dumps({**given, "of_a_later_release": 1})
    assert ChildBootstrap.take().reports == 5


# --- The parent's program


class ManagementUtility:
    """Stands for Django's, on whose behalf a worker runs."""

    def __init__(self, *argv):
        self.argv = argv

    def execute(self):
        return _program()


@pytest.fixture
def started(process, tmp_path):
    """Have this process been started by these words; returns the path of its program."""

    def start(*words, argv=None):
        process.setattr(sys, "orig_argv", ["python", "-Wdefault", *words])
        process.setattr(sys, "argv", argv or [*words])
        path = tmp_path / "manage.py"
        path.touch()
        process.setattr(sys.modules["__main__"], "__spec__", None)
        process.setattr(sys.modules["__main__"], "__file__", str(path), raising=False)
        return str(path)

    return start


def test_the_program_is_what_called_djangos_command_line(started, process):
    path = started("manage.py", "runjobs", "--drain")
    arguments = ["runjobs", "--drain"]
    assert ManagementUtility("x", "runjobs").execute() == (path, False, arguments)
    # Not from a thread of another program, or a script that calls a command.
    assert _program() is None
    # It took out an option of its own, which it needs once more.
    started("manage.py", "runjobs", "--env=a", argv=["manage.py", "runjobs"])
    found = ManagementUtility("x", "runjobs").execute()
    assert found == (path, False, ["runjobs", "--env=a"])


def test_a_module_is_a_program_too(started, process):
    started("-m", "django", "runjobs", argv=["/lib/django/__main__.py", "runjobs"])
    spec = type("Spec", (), {"name": "django.__main__", "parent": "django"})
    process.setattr(sys.modules["__main__"], "__spec__", spec)
    found = ManagementUtility("x", "runjobs").execute()
    assert found == ("django.__main__", True, ["runjobs"])


def test_a_program_that_runs_commands_by_itself_is_not_run_again(started):
    """It may have started a web server, too."""
    started("start_all.py")
    assert ManagementUtility("x", "runjobs").execute() is None


# --- Its second run


@pytest.fixture
def set_up(process, tmp_path):
    """Run a program in a child as far as it goes; returns what was done, in order."""

    def run(source, problem=None):
        done = []

        def setup(set_prefix=True):
            done.append("setup")
            if problem:
                raise problem

        process.setattr(django, "setup", setup)
        process.setattr(sys, "done", done, raising=False)
        os.environ[VARIABLE] = "{}"
        program = tmp_path / "manage.py"
        program.write_text(f"import os, sys\nimport django\n{source}")
        main = sys.modules["__main__"]

        def work(failure):
            assert sys.modules["__main__"] is main
            assert VARIABLE not in os.environ
            done.append(failure and str(failure))

        bootstrap = ChildBootstrap.make("{}", 0, 0, 0)
        bootstrap.program, bootstrap.arguments = str(program), ["runjobs"]
        with pytest.raises(SystemExit) as exited:
            bootstrap.set_up(work)
        assert not exited.value.code
        assert django.setup is setup
        return done

    return run


def test_a_program_is_run_as_far_as_to_djangos_set_up(set_up):
    source = (
        f"if __name__ == '__main__' and {VARIABLE!r} in os.environ:\n"
        "    sys.done.append(sys.argv[1])\n"
        "    django.setup()\n"
        "    sys.done.append('the rest')\n"
    )
    assert set_up(source) == ["runjobs", "setup", None]


@pytest.mark.parametrize(
    ("source", "failure"),
    [
        ("raise OSError('the port is in use')", "the port is in use"),
        ("sys.exit('it runs already')", "it runs already"),
        ("", "manage.py ended without setting up Django."),
    ],
)
def test_what_can_not_be_run_twice_is_done_without(set_up, source, failure):
    [first, told] = set_up(source)
    assert first == "setup"
    assert told.endswith(failure)


@pytest.mark.parametrize(
    ("source", "times"), [("import no_such_module", 1), ("django.setup()", 1)]
)
def test_what_keeps_django_from_being_set_up_is_raised_once(set_up, source, times):
    with pytest.raises(ImportError) as raised:
        set_up(source, ImportError("no_such_module"))
    assert "no_such_module" in str(raised.value)
    assert raised.value.__suppress_context__ or raised.value.__context__ is None
    assert sys.done == ["setup"] * times
