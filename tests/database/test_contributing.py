"""CONTRIBUTING.md leads a newcomer along the road that a job really takes."""

import io
import re
import sys
import threading
from collections import defaultdict

import pytest
from django.core.management import call_command

from tests.support.processes import ROOT
from tests.tasks import add

TEXT = (ROOT / "CONTRIBUTING.md").read_text()
PACKAGE = f"{ROOT / 'django_leasequeue'}/"


def run_one():
    job = add.dispatch(1, 2).job
    call_command(
        "runjobs", "--in-process", "--drain", verbosity=0, stdout=io.StringIO()
    )
    job.refresh_from_db()
    assert job.status == "succeeded"


@pytest.fixture
def entered():
    """The files whose functions a plain job calls, in all threads of one process."""
    found = defaultdict(set)

    def note(frame, event, _):
        file = frame.f_code.co_filename
        # Django reloads the package of migrations whenever it lists them.
        is_function = frame.f_code.co_name != "<module>"
        if event == "call" and is_function and file.startswith(PACKAGE):
            found[file.removeprefix(PACKAGE)].add(frame.f_code.co_qualname)

    run_one()  # what is only done once does not count
    sys.setprofile(note)
    threading.setprofile(note)
    try:
        run_one()
    finally:
        threading.setprofile(None)
        sys.setprofile(None)
    return found


def test_links_lead_somewhere():
    for target in re.findall(r"\]\(([^)#]+)\)", TEXT):
        assert (ROOT / target).exists(), target


@pytest.mark.parametrize("folder", ["db", "jobs", "schedules", "worker", "workflows"])
def test_each_file_has_tests_of_its_name_or_a_row_in_the_table(folder):
    tests = [f"{path.stem}_" for path in ROOT.glob("tests/*/test_*.py")]
    table = TEXT.partition("| file | tests |")[2].partition("\n\n")[0]
    for path in (ROOT / PACKAGE / folder).rglob("[a-z]*.py"):
        prefixes = f"test_{path.stem}_"
        if folder == "schedules":
            prefixes = (prefixes, f"test_schedule_{path.stem}_")
        if not any(test.startswith(prefixes) for test in tests):
            assert f"`{path.relative_to(PACKAGE)}`" in table


@pytest.mark.django_db(transaction=True)
def test_a_job_takes_this_road(entered):
    road = TEXT.partition("## Follow one job")[2].partition("\n## ")[0]
    files = re.findall(r"\(django_leasequeue/([^)]+\.py)\)", road)
    assert len(files) > 10
    assert [file for file in files if file not in entered] == []
