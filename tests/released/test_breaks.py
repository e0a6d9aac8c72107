"""Each listed break is a real one, and is loud unless the release's result was wrong."""

import json
import re

import pytest
from django.conf import settings

from tests.crash.test_released import start, unpacked, wait_for_success  # noqa: F401
from tests.released.break_tools import WRONG_RESULT, get_breaks

pytestmark = pytest.mark.skipif(
    settings.DATABASE != "sqlite", reason="The programs don't depend on the database"
)
BREAKS = get_breaks()
SCRIPT = "from tests.released import break_tools\nbreak_tools.print_errors()"


@pytest.fixture
def database(tmp_path):
    return str(tmp_path / "breaks.sqlite3")


@pytest.fixture
def get_errors(start, monkeypatch):  # noqa: F811
    """Return a function that runs the programs in one version, and maps them to their errors."""
    modules = {"TASK_MODULES": ["tests.released.breaks"]}
    monkeypatch.setenv("LEASEQUEUE_TEST_SETTINGS", json.dumps(modules))
    return lambda version: json.loads(
        wait_for_success(start(version, script=SCRIPT)).splitlines()[-1]
    )


def test_each_break_has_a_reason():
    assert [one.program.__name__ for one in BREAKS if not one.program.__doc__] == []


def test_programs_work_with_the_release(get_errors):
    errors = get_errors("old")
    for one in BREAKS:
        assert errors[one.program.__name__] is None, one.program.__name__


def test_programs_fail_as_listed(get_errors):
    errors = get_errors("new")
    for one in BREAKS:
        error = errors[one.program.__name__]
        assert error, (
            f"{one.program.__name__} works again, so remove it from breaks.py."
        )
        assert re.search(one.error, error, re.S), one.program.__name__
        # Only WRONG_RESULT accepts a failed assertion of the program's own.
        assert error.startswith(WRONG_RESULT) == (one.error == WRONG_RESULT)
