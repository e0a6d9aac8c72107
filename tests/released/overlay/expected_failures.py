"""A pytest plugin that requires the release's tests that breaks.py lists to fail."""

import json
import os

import pytest


def pytest_collection_modifyitems(items):
    for prefix in json.loads(os.environ["RELEASED_FAILING_TESTS"]):
        matches = [item for item in items if item.nodeid.startswith(f"tests/{prefix}")]
        if not matches:
            raise pytest.UsageError(f"breaks.py lists {prefix}, which matches no test.")
        for item in matches:
            item.add_marker(pytest.mark.xfail(strict=True, reason="See breaks.py."))
