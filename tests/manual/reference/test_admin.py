"""Tests that the examples in docs/reference/admin.md behave as documented."""

from django_leasequeue.tasks.values.redaction import Secrets
from django_leasequeue.testing import run_jobs
from tests.manual.pages import run_command


def test_redacted_values_reach_the_task_but_are_not_shown(manual, mailoutbox):
    page = manual("reference/admin.md")
    page.run("Hiding sensitive values")
    send_gift_card = page.shop.tasks.send_gift_card
    args = ["ann@example.com", "8264-1937"]
    send_gift_card.dispatch(*args)
    run_jobs()
    assert "8264-1937" in mailoutbox[0].body
    _, output = run_command("python manage.py jobs show 1")
    assert '["ann@example.com", "…1937"]' in output
    secrets = Secrets()
    send_gift_card.options.redaction.add_arguments(secrets, args, {})
    assert secrets.remove_from("8264-1937 was refused") == "[hidden] was refused"


def test_return_hides_the_result(manual):
    page = manual("reference/admin.md")
    page.text = page.text.replace("=mask_code", '=["return"]')
    page.run("Hiding sensitive values")
    redaction = page.shop.tasks.send_gift_card.options.redaction
    assert redaction.redact_columns({"result": "session"}) == {"result": "[hidden]"}
