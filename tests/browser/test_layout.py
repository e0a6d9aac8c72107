"""Layout and accessibility: pages fit on a phone, and text has sufficient contrast."""

import re
import uuid

import pytest

from django_leasequeue.admin import base
from django_leasequeue.models import Queue, Schedule
from tests.admin.pages import JOBS, create_long_steps, create_step
from tests.browser import shop
from tests.browser.chrome import DESKTOP, PHONE
from tests.browser.pages import get_linked_paths
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import temporary_task
from tests.support.scheduling import create_schedule

# For each of the package's elements that contains text, this script returns the class
# name, the text colour, and the background colours behind it, nearest first.
GET_COLOURS_SCRIPT = """
const found = [];
for (const one of document.querySelectorAll('[class*=leasequeue-]')) {
  const texts = [...one.childNodes].filter(node => node.nodeType === Node.TEXT_NODE);
  if (!texts.some(node => node.data.trim()) || !one.checkVisibility()) continue;
  const behind = [];
  for (let at = one; at; at = at.parentElement) behind.push(getComputedStyle(at).backgroundColor);
  found.push([one.className.baseVal ?? one.className, getComputedStyle(one).color, behind]);
}
return found;
"""
# This script returns the box of each visible cell of the list, as [class name, left, right].
GET_CELLS_SCRIPT = """
return [...document.querySelectorAll('#result_list tbody :is(th, td)')]
  .filter(one => one.checkVisibility())
  .map(one => [one.classList[0], one.getBoundingClientRect()])
  .map(([name, box]) => [name, box.left, box.right]);
"""
# This script returns the short words in tables that are broken across lines.
GET_BROKEN_WORDS_SCRIPT = r"""
const found = new Set(), range = new Range();
for (const table of document.querySelectorAll('#content table')) {
  const texts = document.createTreeWalker(table, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    for (const word of texts.currentNode.data.matchAll(/(?<!\S)\w{2,12}(?!\w)/g)) {
      range.setStart(texts.currentNode, word.index);
      range.setEnd(texts.currentNode, word.index + word[0].length);
      if (new Set([...range.getClientRects()].map(box => box.top)).size > 1) found.add(word[0]);
    }
  }
}
return [...found];
"""
LONG_TASK = "integrations.webhooks.tasks.deliver_webhook_to_partner_endpoint"
LONG_NAME = "billing_high_priority_customers_europe"


def assert_columns_fit(visitor, min_widths):
    """Assert that nothing scrolls sideways, and that the named columns are wide enough."""
    assert visitor.run(
        "return [document.documentElement, document.querySelector('.results')]"
        ".every(one => one.scrollWidth <= one.clientWidth)"
    )
    widths = {name: right - left for name, left, right in visitor.run(GET_CELLS_SCRIPT)}
    for name, min_width in min_widths.items():
        assert widths[f"field-{name}"] >= min_width, name


@pytest.mark.parametrize("language", ["en", "de"])
def test_twelve_failed_jobs_fit_the_window(visitor, settings, monkeypatch, language):
    settings.LANGUAGE_CODE = language
    # A long list has a notice above it, which takes room too.
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 15)
    error = {"exception_class": "requests.ConnectionError", "message": "Refused. " * 30}
    for number in range(16):
        JobFactory(
            pk=12_345_600 + number,
            failed=True,
            task=LONG_TASK,
            queue=LONG_NAME,
            args=[number, uuid.uuid4(), "text " * 40],
            dedup_id=f"webhook:{uuid.uuid4()}",
            errors=[error],
            recoveries=number % 2,
        )
    visitor.set_viewport((1280, 900))
    visitor.open("/admin/leasequeue/job/?status__exact=failed")
    for selector in ("#nav-sidebar", "#changelist-filter", ".leasequeue-notice"):
        assert visitor.all(selector)[0].is_displayed()
    whole_rows = visitor.run(
        "return [...document.querySelectorAll('#result_list tbody tr')]"
        ".filter(one => one.getBoundingClientRect().bottom <= innerHeight).length"
    )
    assert whole_rows >= 12
    assert_columns_fit(
        visitor, {"task": 200, "short_arguments": 100, "timing": 400, "queue": 80}
    )
    # Only names and messages may end in an ellipsis.
    assert visitor.run(
        "return [...document.querySelectorAll('#result_list :is(thead th, time, .field-id,"
        " .field-status, .field-age, .field-attempt_count)')]"
        ".every(one => one.scrollWidth <= one.clientWidth + 1 || !one.clientWidth)"
    )


def test_lists_fit_a_phone_and_a_desktop(visitor, settings):
    settings.LANGUAGE_CODE = "de"
    Queue.objects.pause(LONG_NAME, by="ann", reason="The partner is down. " * 5)
    make_worker(name="worker-7d9f8b6c5d-x2k4q:812:k3f9", exclude=["exports", "video"])
    create_schedule(name=LONG_TASK)
    for model, columns in {
        "queue": ("name", "state", "ready", "waiting", "running", "last_change"),
        "worker": ("name", "state", "last_seen", "queues"),
        "schedule": ("name", "state", "expression_text", "next_firing"),
    }.items():
        visitor.open(f"/admin/leasequeue/{model}/")
        for size in (PHONE, (1280, 900)):
            visitor.set_viewport(size)
            assert_columns_fit(visitor, dict.fromkeys(columns, 40))


@pytest.mark.parametrize(
    "path", ["7/change/", "7/start_over/", "dashboard/", "errors/", "tasks/"]
)
def test_long_values_neither_squeeze_columns_nor_widen_the_page(visitor, path):
    paragraph, digest = "A sentence of the answer. " * 30, "0a1b2c3d" * 12
    error = {"exception_class": "builtins.KeyError", "message": paragraph}
    job = JobFactory(pk=7, failed=True, task=LONG_TASK, queue=LONG_NAME, errors=[error])
    create_step(job, name="search", result=paragraph)
    create_step(job, name=digest, result=digest * 5, worker=digest)
    create_long_steps(job, digest)
    JobFactory(task=LONG_TASK, queue=LONG_NAME, share=digest, scheduled=True)
    JobFactory(task=LONG_TASK, leased=True, worker="busy")
    Queue.objects.pause(LONG_NAME, by="ann", reason=paragraph[:200])
    make_worker(name="busy", queues=[f"{LONG_NAME}_{number}" for number in range(6)])
    create_schedule(name="often")
    minutes = ",".join(map(str, range(0, 60, 2)))
    Schedule.objects.update(
        kind="cron", expression=f"{minutes} * * * *", problem=paragraph
    )
    with temporary_task(lambda: None, name="shop.tasks.add_commonwealth"):
        visitor.open(f"{JOBS}{path}")
    for size in (DESKTOP, PHONE):
        visitor.set_viewport(size)
        assert visitor.run(GET_BROKEN_WORDS_SCRIPT) == [], size
        assert visitor.run("return document.documentElement.scrollWidth") <= size[0]
    # Beside the sidebar, a tablet has too little room for some tables.
    visitor.set_viewport((800, 900))
    assert visitor.run(GET_BROKEN_WORDS_SCRIPT) == []


def test_links_do_not_cover_the_title(visitor, settings):
    settings.LANGUAGE_CODE = "de"
    job = JobFactory(failed=True, task=LONG_TASK)
    visitor.set_viewport((1280, 900))
    for path in ("queue/", f"job/task/?name={LONG_TASK}", f"job/{job.pk}/change/"):
        visitor.open(f"/admin/leasequeue/{path}")
        assert visitor.run(
            "const range = document.createRange();"
            "const links = document.querySelector('.object-tools').getBoundingClientRect();"
            "return [...document.querySelectorAll('#content :is(h1, h2)')].every(one => {"
            "  range.selectNodeContents(one);"
            "  const text = range.getBoundingClientRect();"
            "  return text.right + 8 <= links.left"
            "    || text.bottom <= links.top || text.top >= links.bottom;"
            "});"
        ), path


@pytest.mark.slow
def test_no_page_is_wider_than_a_phone(visitor, admin_client):
    """Wide tables and long lines must scroll inside their own containers."""
    shop.create_rows()
    long = JobFactory(task="billing.tasks.deliver_webhook_to_partner_endpoint")
    visitor.set_viewport(PHONE)
    paths = get_linked_paths(admin_client, "/admin/leasequeue/", max_per_model=3)
    for path in [f"/admin/leasequeue/job/{long.pk}/change/", *paths]:
        visitor.open(path)
        width = visitor.run("return document.documentElement.scrollWidth")
        assert width <= PHONE[0], path
        overflowing = visitor.run(
            "return [...document.querySelectorAll('input, select, textarea, a, pre, svg')]"
            ".filter(one => one.checkVisibility() && !one.closest('.results, table, nav')"
            " && !one.closest('.leasequeue-canvas')"
            " && one.getBoundingClientRect().right > innerWidth)"
            ".map(one => one.outerHTML.slice(0, 200))"
        )
        assert not overflowing, path


@pytest.mark.slow
def test_workflow_scrolls_on_a_phone_and_its_boxes_hold_their_text(visitor):
    """The server computes the height of a box, so it must agree with the style sheet."""
    shop.create_rows()
    visitor.set_viewport(PHONE)
    visitor.open(f"/admin/leasequeue/job/group/?label={shop.STOCK_GROUP}")
    scrolls, hidden_heights = visitor.run(
        "const canvas = document.querySelector('.leasequeue-canvas');"
        "return [canvas.scrollWidth > canvas.clientWidth,"
        " [...canvas.querySelectorAll('.leasequeue-box')]"
        ".map(box => box.scrollHeight - box.clientHeight)]"
    )
    assert scrolls and hidden_heights == [0] * 8


@pytest.mark.slow
def test_coloured_text_has_sufficient_contrast(visitor, admin_client):
    """WCAG 2.1 level AA requires a contrast ratio of 4.5 for this text size, in both themes."""
    shop.create_rows()
    seen = set()
    for path in get_linked_paths(admin_client, "/admin/leasequeue/", max_per_model=1):
        visitor.open(path)
        for theme in ("light", "dark"):
            visitor.set_viewport(theme=theme)
            for name, colour, backgrounds in visitor.run(GET_COLOURS_SCRIPT):
                ratio = contrast(
                    parse_colour(colour)[:3], blend_backgrounds(backgrounds)
                )
                assert ratio >= 4.5, (path, theme, name, colour, backgrounds, ratio)
                seen.add(name.split()[-1])
    for word in ("pending", "running", "succeeded", "failed"):
        assert f"leasequeue-{word}" in seen


def test_only_the_delete_button_is_red(visitor):
    visitor.open(f"{JOBS}{JobFactory(failed=True).pk}/change/")
    for theme in ("light", "dark"):
        visitor.set_viewport(theme=theme)
        red_labels = []
        for link in visitor.all(".object-tools a"):
            text, background = (
                parse_colour(link.value_of_css_property(name))[:3]
                for name in ("color", "background-color")
            )
            red, green, blue = background
            if red > green + blue:
                red_labels.append(link.text)
                assert contrast(text, background) >= 4.5
        assert red_labels == ["DELETE"], theme


def parse_colour(colour):
    """Parse a computed CSS colour into (red, green, blue, opacity), each from 0 to 1."""
    numbers = [
        float(number) for number in re.findall(r"-?\d*\.?\d+(?:e-?\d+)?", colour)
    ]
    if colour.startswith("rgb"):
        numbers[:3] = [number / 255 for number in numbers[:3]]
    return (*numbers[:3], numbers[3] if len(numbers) > 3 else 1.0)


def blend_backgrounds(backgrounds):
    """Return the colour that results from layering the backgrounds (nearest first) over white."""
    blended = (1.0, 1.0, 1.0)
    for text in reversed(backgrounds):
        *colour, opacity = parse_colour(text)
        blended = [
            new * opacity + old * (1 - opacity)
            for new, old in zip(colour, blended, strict=True)
        ]
    return tuple(blended)


def contrast(first, second):
    """Return the WCAG contrast ratio of two colours, from 1 to 21."""
    lighter, darker = sorted(map(luminance, (first, second)), reverse=True)
    return (lighter + 0.05) / (darker + 0.05)


def luminance(colour):
    linear = [
        c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in colour
    ]
    return sum(
        part * c for part, c in zip((0.2126, 0.7152, 0.0722), linear, strict=True)
    )


@pytest.mark.slow
def test_commands_for_a_flood_fit_a_phone(visitor, monkeypatch):
    monkeypatch.setattr("django_leasequeue.monitoring.backlog.MAX_COUNTED_JOBS", 1)
    JobFactory.create_batch(3, task=LONG_TASK, share="tenant:7")
    visitor.set_viewport(PHONE)
    visitor.open("/admin/leasequeue/job/tasks/")
    edges = visitor.run(
        "return [...document.querySelectorAll('#leasequeue-backlog ~ p code')]"
        ".map(one => one.getBoundingClientRect().right)"
    )
    assert max(edges) <= PHONE[0]
