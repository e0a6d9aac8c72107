"""Tests that CONTRIBUTING.md describes the code path that a job actually takes."""

import io
import re
import sys
import threading
from collections import defaultdict

import pytest
from django.core.management import call_command

from tests.support.processes import ROOT
from tests.tasks import add

DOC_TEXT = (ROOT / "CONTRIBUTING.md").read_text()
PACKAGE = f"{ROOT / 'django_leasequeue'}/"


def run_one_job():
    job = add.dispatch(1, 2).job
    call_command(
        "runjobs", "--in-process", "--drain", verbosity=0, stdout=io.StringIO()
    )
    job.refresh_from_db()
    assert job.status == "succeeded"


@pytest.fixture
def executed_files():
    """Return the functions that a plain job calls in any thread, grouped by file."""
    functions_by_file = defaultdict(set)

    def note(frame, event, _):
        file = frame.f_code.co_filename
        # Ignore module-level code: Django reloads the migrations package whenever it
        # lists migrations.
        is_function = frame.f_code.co_name != "<module>"
        if event == "call" and is_function and file.startswith(PACKAGE):
            functions_by_file[file.removeprefix(PACKAGE)].add(frame.f_code.co_qualname)

    run_one_job()  # warm up, to exclude one-time setup
    sys.setprofile(note)
    threading.setprofile(note)
    try:
        run_one_job()
    finally:
        threading.setprofile(None)
        sys.setprofile(None)
    return functions_by_file


def test_link_targets_exist():
    for target in re.findall(r"\]\(([^)#]+)\)", DOC_TEXT):
        assert (ROOT / target).exists(), target


@pytest.mark.parametrize("folder", ["db", "jobs", "schedules", "worker", "workflows"])
def test_each_module_has_matching_test_file_or_table_row(folder):
    tests = [f"{path.stem}_" for path in ROOT.glob("tests/*/test_*.py")]
    table = DOC_TEXT.partition("| file | tests |")[2].partition("\n\n")[0]
    for path in (ROOT / PACKAGE / folder).rglob("[a-z]*.py"):
        prefixes = f"test_{path.stem}_"
        if folder == "schedules":
            prefixes = (prefixes, f"test_schedule_{path.stem}_")
        if not any(test.startswith(prefixes) for test in tests):
            assert f"`{path.relative_to(PACKAGE)}`" in table


@pytest.mark.django_db(transaction=True)
def test_documented_code_path_matches_real_job(executed_files):
    section = DOC_TEXT.partition("## Follow one job")[2].partition("\n## ")[0]
    files = re.findall(r"\(django_leasequeue/([^)]+\.py)\)", section)
    assert len(files) > 10
    assert [file for file in files if file not in executed_files] == []
