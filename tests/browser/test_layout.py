"""Layout and accessibility: pages fit on a phone, and text has sufficient contrast."""

import re

import pytest

from tests.browser import shop
from tests.browser.chrome import PHONE
from tests.browser.pages import get_linked_paths
from tests.support.factories import JobFactory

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
            " && one.getBoundingClientRect().right > innerWidth)"
            ".map(one => one.outerHTML.slice(0, 200))"
        )
        assert not overflowing, path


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
