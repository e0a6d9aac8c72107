"""Tests that the public API is backwards compatible with every earlier release."""

import json
import pickle
import pkgutil
import tomllib

import django
import pytest

from django_leasequeue import Snooze
from django_leasequeue.jobs.why.causes import CauseKind
from tests.released.releases import COMMITS
from tests.released.snapshot import NEED_DJANGO_TASKS, taken
from tests.support.processes import ROOT

SNAPSHOTS = sorted((ROOT / "tests/released").glob("*.json"))


@pytest.fixture(scope="module")
def current_api():
    return taken()


@pytest.mark.parametrize(
    "path",
    [
        "backoff.Exponential",
        "clock.Inherit",
        "concurrency.Concurrency",
        "concurrency.Rate",
        "dedup.Dedup",
        "jobs.causes.Cause",
        "jobs.causes.CauseKind",
        "monitoring.trends.Failures",
        "monitoring.trends.LastFailure",
        "tasks.job_spec.Group",
        "tasks.recurrence.Recurrence",
        "typed_json.AnnotatedValue",
    ],
)
def test_pickled_classes_keep_their_module(path):
    """Another release may load a cached job, TaskResult, result of why() or figures."""
    path = f"django_leasequeue.{path}"
    cls = pkgutil.resolve_name(path)
    assert f"{cls.__module__}.{cls.__name__}" == path


def test_pickled_exceptions_name_the_released_function():
    pickled = pickle.dumps(Snooze(3), protocol=0)
    assert pickled.startswith(b"cdjango_leasequeue.exceptions\n_rebuilt\n")


def test_released_pickle_of_cause_kind_loads():
    pickled = b"cdjango_leasequeue.jobs.causes\nKind\n(Vgone\ntR."
    assert pickle.loads(pickled) is CauseKind.JOB_NOT_FOUND


def api_incompatibilities(promised, current, prefix=""):
    """Yield a description of each part of a released API that is missing or incompatible."""
    if isinstance(promised, dict):
        for name, value in promised.items():
            if name not in current:
                yield f"{prefix}{name}"
            else:
                yield from api_incompatibilities(
                    value, current[name], f"{prefix}{name}: "
                )
    elif isinstance(promised, list):
        yield from (f"{prefix}{item}" for item in promised if item not in current)
    elif promised is not None:
        yield from (
            f"{prefix}{why}" for why in signature_incompatibilities(promised, current)
        )


def signature_incompatibilities(promised, current):
    """Yield each way in which a new signature rejects calls that the released one accepted."""
    if current is None:
        yield "is not called any more"
        return
    before, after = promised.split(), current.split()
    takes_any = any(parameter.startswith("**") for parameter in after)
    names = {parameter.strip("/="): parameter for parameter in after}
    for parameter in before:
        name = parameter.strip("/=")
        if name not in names:
            if not takes_any:
                yield f"has no {name} any more"
        elif parameter.endswith("=") and not names[name].endswith("="):
            yield f"needs {name} now"
        elif parameter[0] != "/" and names[name][0] == "/":
            yield f"takes {name} by name only"
    new = [
        parameter
        for parameter in after
        if parameter.strip("/=") not in {b.strip("/=") for b in before}
    ]
    yield from (
        f"needs {parameter} now"
        for parameter in new
        if parameter[-1] != "=" and parameter[0] != "*"
    )
    # Positional parameters must keep their positions.
    positional = [
        parameter.strip("=") for parameter in before if parameter[0] not in "/*"
    ]
    if not any(parameter[0] == "*" for parameter in after):
        kept = [parameter.strip("=") for parameter in after if parameter[0] not in "/*"]
        if kept[: len(positional)] != positional[: len(kept)] and not takes_any:
            yield f"has another order: {kept}"


def test_each_release_has_one_snapshot_and_one_entry():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    # A release's own commit can't contain its hash, so its entry comes one commit later.
    current = set() if ".dev" in version else {version}
    assert {path.stem for path in SNAPSHOTS} == COMMITS.keys() | current, (
        "Each release needs NAME.json and an entry in releases.py, in tests/released."
    )


@pytest.mark.parametrize("release", SNAPSHOTS, ids=lambda path: path.stem)
def test_released_api_is_still_available(release, current_api):
    promised = json.loads(release.read_text())
    # These modules' signatures follow Django's, and releases are recorded with Django 6.1.
    if django.VERSION < (6, 1):
        for module in NEED_DJANGO_TASKS:
            del promised["names"][module]
    assert list(api_incompatibilities(promised, current_api)) == []


@pytest.mark.parametrize(
    ("promised", "current", "expected"),
    [
        ("self ids=", "self ids= more=", []),
        ("self ids=", "self", ["has no ids any more"]),
        ("self ids=", "self ids", ["needs ids now"]),
        ("self", "self ids", ["needs ids now"]),
        ("a b", "b a", ["has another order: ['b', 'a']"]),
        ("a", "/a", ["takes a by name only"]),
    ],
)
def test_incompatible_signature_changes_are_detected(promised, current, expected):
    assert list(signature_incompatibilities(promised, current)) == expected
