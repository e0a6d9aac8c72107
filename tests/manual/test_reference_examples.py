"""Run the examples that introduce docs/reference/options.md, fields.md and checks.md."""

from django_leasequeue.testing import run_jobs
from tests.manual.shop import append_to_module


def test_options(manual):
    manual("reference/options.md").run()
    assert run_jobs()[0].job.result == "label_2001"


def test_fields(manual):
    append_to_module(
        "tasks", "from django_leasequeue import task\n@task\ndef send_receipt(pk): ..."
    )
    manual("reference/fields.md").run()


def test_checks(manual):
    page = manual("reference/checks.md")
    page.run()
    assert page.exit_codes == [0, 1]
