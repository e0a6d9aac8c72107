"""Tests that docs/internals/architecture.md describes the code path that a job actually takes."""

import io
import re
import sys
import threading
from collections import defaultdict

import pytest
from django.core.management import call_command

from tests.support.processes import ROOT
from tests.tasks import add

DOC_TEXT = (ROOT / "docs/internals/architecture.md").read_text()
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


def test_map_lists_each_package():
    packages = {path.parent.name for path in (ROOT / PACKAGE).glob("*/__init__.py")}
    assert set(re.findall(r"^  (\w+)/ ", DOC_TEXT, re.MULTILINE)) == packages


@pytest.mark.django_db(transaction=True)
def test_documented_code_path_matches_real_job(executed_files):
    section = DOC_TEXT.partition("## Follow one job")[2].partition("\n## ")[0]
    files = re.findall(r"/django_leasequeue/([^)]+\.py)\)", section)
    assert len(files) > 10
    assert [file for file in files if file not in executed_files] == []
