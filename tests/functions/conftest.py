"""Fixtures that run the selected cases in batches, because a worker is slow to start."""

import functools
import traceback
from importlib.util import find_spec

import pytest
from django.conf import settings

from tests.browser import programs
from tests.functions import trials
from tests.functions.catalog import FUNCTIONS
from tests.functions.sandbox import Sandbox
from tests.support.databases.server_programs import ServerMissing

# The size of a batch in which each function needs a child process of its own.
MAX_PROCESSES = 4


class Observations(dict):
    """What happened to one function. Reading what its trial didn't get to fails the test."""

    error = None

    def __missing__(self, key):
        pytest.fail(f"The batch ended before {key!r} was seen:\n{self.error}", False)


@functools.cache
def get_missing_requirement(name):
    library = FUNCTIONS[name].library
    if library and not find_spec(library):
        return "Requires the `task-libraries` extra"
    if library == "playwright":
        try:
            programs.find()
        except ServerMissing as missing:
            return str(missing)
    return None


@pytest.fixture(scope="session")
def run_batch():
    """Yield a cached function that runs a trial, and returns its observations and its log."""
    if settings.DATABASE != "sqlite":
        pytest.skip("Has its own database, so it runs only once")

    @functools.cache
    def run(names, mode, ending):
        seen = {name: Observations() for name in names}
        if mode == "script":
            finish, interrupt = trials.finish_scripts, trials.interrupt_scripts
        else:
            finish, interrupt = trials.finish_jobs, trials.interrupt_jobs
        with Sandbox(mode, migrated.database) as box:
            try:
                if ending == "end":
                    finish(box, seen)
                else:
                    interrupt(box, seen, ending)
            except Exception:
                for observations in seen.values():
                    observations.error = traceback.format_exc()
            return seen, box.log.read_text(errors="replace")

    with Sandbox("celery") as migrated:
        migrated.manage("migrate", "--skip-checks")
        yield run


@pytest.fixture(scope="session")
def selected_cases(request):
    return [
        item.callspec.params
        for item in request.session.items
        if "observe" in item.fixturenames
        and not get_missing_requirement(item.callspec.params["name"])
    ]


@pytest.fixture
def observe(name, run_batch, selected_cases, monkeypatch):
    """Return a function that gives the observations of `name` for a mode and an ending."""
    if missing := get_missing_requirement(name):
        pytest.skip(missing)
    if not get_missing_requirement("playwright_sync"):
        monkeypatch.setenv("CHROMIUM", str(programs.find().chromium))

    def observe(mode, ending):
        selected = {
            case["name"]
            for case in selected_cases
            if (mode, ending) in [("script", "end"), (case["mode"], case["ending"])]
        }
        module = FUNCTIONS[name].call.__module__
        names = tuple(
            other
            for other, function in FUNCTIONS.items()
            if other in selected and function.call.__module__ == module
        )
        if ending != "end" and mode not in ["script", *trials.THREADED_MODES]:
            first = names.index(name) // MAX_PROCESSES * MAX_PROCESSES
            names = names[first : first + MAX_PROCESSES]
        seen, log = run_batch(names, mode, ending)
        print(f"--- {mode}, {ending}: {dict(enumerate(names, 1))}\n{log}")
        return seen[name]

    return observe
