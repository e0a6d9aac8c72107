"""Check the examples and tables of docs/reference/troubleshooting.md."""

import warnings

import pytest

from django_leasequeue import history
from django_leasequeue.exceptions import LeaseQueueWarning
from django_leasequeue.jobs.why import why
from django_leasequeue.jobs.why.causes import CauseKind
from django_leasequeue.utils.caller_warnings import warn_at_caller
from tests.support import documents
from tests.support.factories import JobFactory
from tests.support.job_rows import temporary_task
from tests.support.processes import ROOT

PAGE = (ROOT / "docs/reference/troubleshooting.md").read_text()


def documented_kinds(heading):
    rows = documents.table("kind", PAGE.partition(f"\n## {heading}\n")[2])
    return [kind.strip("`") for row in rows for kind in row[0].split(", ")]


def test_examples(manual):
    page = manual("reference/troubleshooting.md")
    JobFactory(pk=41, task="shop.tasks.send_receipt", queue="mail", args=[42])
    with temporary_task(lambda order_id: None, name="shop.tasks.send_receipt"):
        page.run("Causes")


def test_filter_applies_only_to_the_warnings_of_the_package(manual):
    warnings.simplefilter("ignore")
    manual("reference/troubleshooting.md").run("How do I filter the warnings?")
    warnings.warn("Another library's warning.", RuntimeWarning, stacklevel=1)
    with pytest.raises(LeaseQueueWarning, match="Our own"):
        warn_at_caller("Our own warning.")


def test_documented_causes_are_complete():
    assert documented_kinds("Causes") == [kind.value for kind in CauseKind]
    assert f"the first {why.MAX_COUNTED_JOBS_AHEAD:,} are counted" in PAGE


def test_documented_events_are_complete():
    kinds = sorted(kind.value for kind in history.Kind)
    assert sorted(documented_kinds("Events")) == kinds
    assert f"the newest {history.MAX_TIMELINE_STEPS} are listed" in PAGE
