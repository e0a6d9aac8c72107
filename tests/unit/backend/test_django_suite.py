"""Tests for the table that maps Django's django.tasks tests to their equivalents here."""

import re

import pytest

from tests.support.django_suite import FILES, SUITE, NotPorted
from tests.support.processes import ROOT

EQUIVALENT_TESTS = sorted(
    {
        one
        for tests in SUITE.values()
        for one in tests.values()
        if not isinstance(one, NotPorted)
    }
)


@pytest.mark.parametrize("one", EQUIVALENT_TESTS)
def test_equivalent_test_exists(one):
    file, _, name = one.partition("::")
    assert re.search(rf"^def {name}\(", (ROOT / FILES[file]).read_text(), re.M)


def test_table_covers_all_django_tests():
    """The expected numbers are those of Django 6.1's test suite."""
    numbers = {
        name: len(tests) for name, tests in SUITE.items() if "django-" not in name
    }
    assert numbers == {
        "test_tasks.py": 39,
        "test_immediate_backend.py": 20,
        "test_dummy_backend.py": 17,
        "test_custom_backend.py": 9,
    }
