"""Run the examples that introduce docs/reference/fields.md and checks.md."""

from tests.manual.shop import append_to_module


def test_fields(manual):
    append_to_module(
        "tasks", "from django_leasequeue import task\n@task\ndef send_receipt(pk): ..."
    )
    manual("reference/fields.md").run()


def test_checks(manual):
    page = manual("reference/checks.md")
    page.run()
    assert page.exit_codes == [0]
