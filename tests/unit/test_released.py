"""A program that was written against a release works with this version."""

import json
import pkgutil

import django
import pytest

from tests.released.snapshot import NEED_DJANGO_TASKS, taken
from tests.support.processes import ROOT

RELEASES = sorted((ROOT / "tests/released").glob("*.json"))


@pytest.fixture(scope="module")
def now():
    return taken()


@pytest.mark.parametrize(
    "path",
    [
        "backoff.Exponential",
        "clock.Inherit",
        "concurrency.Concurrency",
        "concurrency.Rate",
        "dedup.Dedup",
        "tasks.job_spec.Group",
        "tasks.recurrence.Recurrence",
    ],
)
def test_pickled_option_classes_keep_their_module(path):
    """A pickled TaskResult contains its task's options, and another release may load it."""
    path = f"django_leasequeue.{path}"
    cls = pkgutil.resolve_name(path)
    assert f"{cls.__module__}.{cls.__name__}" == path


def lost(promised, found, place=""):
    """Yield what was promised and is not found."""
    if isinstance(promised, dict):
        for name, value in promised.items():
            if name not in found:
                yield f"{place}{name}"
            else:
                yield from lost(value, found[name], f"{place}{name}: ")
    elif isinstance(promised, list):
        yield from (f"{place}{one}" for one in promised if one not in found)
    elif promised is not None:
        yield from (f"{place}{why}" for why in refused(promised, found))


def refused(promised, found):
    """Yield which calls of a function would be refused that its release allowed."""
    if found is None:
        yield "is not called any more"
        return
    before, after = promised.split(), found.split()
    takes_any = any(one.startswith("**") for one in after)
    names = {one.strip("/="): one for one in after}
    for one in before:
        name = one.strip("/=")
        if name not in names:
            if not takes_any:
                yield f"has no {name} any more"
        elif one.endswith("=") and not names[name].endswith("="):
            yield f"needs {name} now"
        elif one[0] != "/" and names[name][0] == "/":
            yield f"takes {name} by name only"
    new = [
        one for one in after if one.strip("/=") not in {b.strip("/=") for b in before}
    ]
    yield from (f"needs {one} now" for one in new if one[-1] != "=" and one[0] != "*")
    # What is given by its place comes at the same place.
    places = [one.strip("=") for one in before if one[0] not in "/*"]
    if not any(one[0] == "*" for one in after):
        kept = [one.strip("=") for one in after if one[0] not in "/*"]
        if kept[: len(places)] != places[: len(kept)] and not takes_any:
            yield f"has another order: {kept}"


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
def test_nothing_that_was_promised_is_lost(release, now):
    promised = json.loads(release.read_text())
    # Their functions take what Django's own take, and the releases are told with those of 6.1.
    if django.VERSION < (6, 1):
        for module in NEED_DJANGO_TASKS:
            del promised["names"][module]
    assert list(lost(promised, now)) == []


@pytest.mark.parametrize(
    ("promised", "found", "told"),
    [
        ("self ids=", "self ids= more=", []),
        ("self ids=", "self", ["has no ids any more"]),
        ("self ids=", "self ids", ["needs ids now"]),
        ("self", "self ids", ["needs ids now"]),
        ("a b", "b a", ["has another order: ['b', 'a']"]),
        ("a", "/a", ["takes a by name only"]),
    ],
)
def test_what_a_lost_promise_is(promised, found, told):
    assert list(refused(promised, found)) == told
