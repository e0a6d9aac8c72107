"""Bidirectional controls in names and messages must not reorder the text around them."""

import io
from html.parser import HTMLParser

import pytest
from django.core.management import CommandError, call_command
from django.utils import translation

from django_leasequeue.admin import display
from django_leasequeue.models import Queue
from django_leasequeue.utils.bidi import escape_bidi_controls
from tests.admin.pages import JOBS, QUEUES, page
from tests.browser import markup_rows
from tests.browser.pages import crawl
from tests.support.factories import JobFactory

CONTROLS = "\u2069\u2029\u202e\u202b\u2067\u200f\u061c"
NAME = f"a{CONTROLS}b"
ESCAPED = r"a\u2069\u2029\u202e\u202b\u2067\u200f\u061cb"
HEBREW = "\u05d3\u05d5\u05d0\u05e8"
# This Persian word is spelt with a zero-width non-joiner.
PERSIAN = "\u0646\u0627\u0645\u0647\u200c\u0647\u0627"


class ReadableText(HTMLParser):
    """Collects the text and the tooltips of a page, and separately its inputs' values."""

    def __init__(self, html):
        super().__init__()
        self.text, self.values = "", []
        self.feed(html)

    def handle_starttag(self, tag, attrs):
        attrs = dict(attrs)
        self.text += f" {attrs.get('title')} {attrs.get('aria-label')} "
        self.values.append(attrs.get("value"))

    def handle_data(self, data):
        if self.lasttag != "textarea":
            self.text += data


def test_no_page_shows_a_control(admin_client):
    markup_rows.create_rows(NAME)
    admin_client.post(f"{QUEUES}add/", {"name": f"{NAME}c", "reason": NAME})
    # The index shows the message and the recent action of the request above.
    responses = {"/admin/": admin_client.get("/admin/")}
    responses |= crawl(admin_client, "/admin/leasequeue/")
    texts = {path: ReadableText(one.text).text for path, one in responses.items()}
    for path, text in texts.items():
        assert not set(CONTROLS) & set(text), path
    assert sum(ESCAPED in text for text in texts.values()) > 15


def test_forms_submit_the_exact_name(admin_client):
    JobFactory(queue=NAME)
    for url in (QUEUES, f"{JOBS}dashboard/"):
        assert NAME in ReadableText(page(admin_client, url)).values


@pytest.mark.parametrize("name", [HEBREW, f"{HEBREW}!\u200f", PERSIAN])
def test_right_to_left_names_are_unchanged(name, admin_client):
    Queue.objects.pause(name)
    assert name in page(admin_client, QUEUES)
    assert display.truncate_name(name) == f"<bdi>{name}</bdi>"
    assert escape_bidi_controls(f"{name}\u202e") == rf"{name}\u202e"
    stdout = io.StringIO()
    call_command("jobs", "stats", stdout=stdout)
    assert name in stdout.getvalue()


def test_marks_are_kept_in_a_right_to_left_language(admin_client, settings):
    settings.LANGUAGE_CODE = "ar"
    Queue.objects.pause("mail", reason="1\u200f/2\u202e")
    with translation.override("ar"):
        assert "1\u200f/2\\u202e" in page(admin_client, QUEUES)


def test_no_command_prints_a_control():
    jobs = markup_rows.create_rows(NAME)
    commands = [
        *(
            ["jobs", name]
            for name in ("list", "errors", "stats", "workers", "schedules")
        ),
        *(["jobs", name, job.pk] for name in ("show", "why") for job in jobs),
        ["jobs", "group", NAME],
        ["jobs", "groups"],
        ["jobs", "workflow", "--group", NAME],
        ["jobs", "list", "--queue", f"{NAME}c", "--task", NAME],
        ["jobs", "retry", "--queue", NAME],
        ["jobs", "resume", "--dry-run", *(job.pk for job in jobs)],
        ["jobs", "dispatch", NAME],
        ["jobs", "dispatch", "tests.tasks.fail", "--queue", f"{NAME}d"],
        ["checkjobs"],
        ["checkjobs", "--queue", f"{NAME}c"],
        ["prunejobs", "--dry-run"],
        ["pausequeue", NAME],
        ["resumequeue", NAME],
        ["pausequeue", f"{NAME}c", "--reason", NAME],
        ["checkjobs", "--max-age", "0.001"],
    ]
    for command in commands:
        out = io.StringIO()
        try:
            call_command(*map(str, command), stdout=out, stderr=out)
        except CommandError as error:
            assert not str(error).startswith("Error:"), command
            out.write(str(error))
        assert not set(CONTROLS) & set(out.getvalue()), command
