"""Tests that the examples in docs/reference/admin.md behave as documented."""

import re
from types import ModuleType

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


def test_custom_site_lists_every_page_in_its_sidebar(manual, settings, admin_client):
    def get_sidebar_links(root):
        html = admin_client.get(f"{root}leasequeue/job/").text
        sidebar = html.partition('id="nav-sidebar"')[2].partition("</nav>")[0]
        return dict(
            re.findall(rf'href="{root}(leasequeue/[^"]*)"[^>]*>(.*?)<', sidebar)
        )

    default_links = get_sidebar_links("/admin/")
    page = manual("reference/admin.md")
    page.run("A custom admin site")
    settings.ROOT_URLCONF = urls = ModuleType("urls")
    urls.urlpatterns = page.shell["urlpatterns"]
    links = get_sidebar_links("/queue-admin/")
    assert links == default_links
    assert {"Dashboard", "Errors", "Tasks", "Limits"} <= set(links.values())
    for link in links:
        assert admin_client.get(f"/queue-admin/{link}").status_code == 200
