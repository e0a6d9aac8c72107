"""Tests of a recorded error whose class a deploy has changed."""

import importlib
import sys
from contextlib import suppress

import pytest
from django.contrib.auth.models import Permission
from django.core.exceptions import ObjectDoesNotExist

from django_leasequeue.models import Job
from tests.support.long_work import job_of, outcomes

pytestmark = [pytest.mark.server, pytest.mark.spread, pytest.mark.django_db]
DECLINED = "class Declined(OSError): pass\n"
# Each release's `api` module has the class that the task catches.
FIRST_RELEASE = {"old": DECLINED, "api": "from .old import Declined"}
BREAKING_RELEASES = {
    "module removed": {"api": DECLINED},
    "module emptied": {"old": "", "api": f"from . import old\n{DECLINED}"},
    "module left unused": {"old": "", "api": DECLINED},
    "class renamed": {
        "old": "class Refused(OSError): pass",
        "api": "from .old import Refused as Declined",
    },
}
RELEASE_WITH_OLD_NAME = {
    "old": "from .api import Declined",
    "api": f"{DECLINED}from . import old",
}


@pytest.fixture
def deploy(tmp_path, monkeypatch):
    """Return a function that replaces the package `bank`, as a new process would see it."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (package := tmp_path / "bank").mkdir()

    def deploy(modules):
        for file in package.glob("*.py"):
            file.unlink()
        for name in [name for name in sys.modules if name.split(".")[0] == "bank"]:
            del sys.modules[name]
        # An old class stays among its base's subclasses for as long as anything refers to it.
        for kind in OSError.__subclasses__():
            if kind.__module__.startswith("bank."):
                kind.__name__ = kind.__qualname__ = "Unloaded"
        for name, source in {"__init__": "", **modules}.items():
            (package / f"{name}.py").write_text(source)
        importlib.invalidate_caches()

    deploy(FIRST_RELEASE)
    yield deploy
    deploy({})


def make_task(calls, in_group):
    def charge():
        calls.append("charge")
        error = importlib.import_module("bank.api").Declined()
        raise ExceptionGroup("cards", [error]) if in_group else error

    def collect(context):
        api = importlib.import_module("bank.api")
        try:
            context.step("charge", charge)
        except* api.Declined:
            context.step("invoice", calls.append, "invoice")
        except* OSError:
            context.step("abort", calls.append, "abort")
        context.sleep("term", 60)

    return collect


@pytest.mark.parametrize("in_group", [False, True])
@pytest.mark.parametrize("release", BREAKING_RELEASES)
def test_final_error_does_not_match_a_broader_clause(deploy, release, in_group):
    calls = []
    with job_of(make_task(calls, in_group)) as job:
        assert outcomes() == ["snoozed"]
        deploy(BREAKING_RELEASES[release])
        assert outcomes(through=61, raises=False) == ["failed"]
        assert (
            "it raised a bank.old.Declined" in Job.objects.get().errors[-1]["message"]
        )
        deploy(RELEASE_WITH_OLD_NAME)
        job.retry()
        assert outcomes(through=61)[-1] == "succeeded"
    assert calls == ["charge", "invoice"]


@pytest.mark.parametrize("release", BREAKING_RELEASES)
def test_step_is_called_again_if_its_error_is_not_final(deploy, release):
    calls = []

    def collect(context):
        api = importlib.import_module("bank.api")

        def charge():
            calls.append("charge")
            raise api.Declined

        try:
            context.step("charge", charge)
        except api.Declined:
            context.sleep("grace", 60)
            return "declined"
        except OSError:
            return "aborted"

    with job_of(collect) as job:
        assert outcomes() == ["snoozed"]
        deploy(BREAKING_RELEASES[release])
        assert outcomes(through=61)[-1] == "succeeded"
    assert (job.wait(), calls) == ("declined", ["charge", "charge"])


def test_class_that_is_not_imported_is_replaced_by_its_bases(deploy):
    calls = []

    def charge():
        raise importlib.import_module("bank.api").Declined

    def collect(context):
        try:
            context.step("charge", charge)
        except OSError:
            context.step("invoice", calls.append, "invoice")
        context.sleep("term", 60)

    with job_of(collect):
        assert outcomes() == ["snoozed"]
        deploy(FIRST_RELEASE)
        assert outcomes(through=61) == ["succeeded"]
    assert calls == ["invoice"] and "bank" not in sys.modules


def test_class_that_a_relation_creates_on_first_use_is_found():
    def read(context):
        with suppress(ObjectDoesNotExist):
            context.step("read", lambda: Permission().content_type)
        context.step("fallback", int)
        context.sleep("pause", 60)

    with job_of(read):
        assert outcomes() == ["snoozed"]
        # A new process hasn't read this cached property.
        old = vars(Permission.content_type).pop("RelatedObjectDoesNotExist")
        old.__name__ = old.__qualname__ = "Unloaded"
        assert outcomes(through=61) == ["succeeded"]
