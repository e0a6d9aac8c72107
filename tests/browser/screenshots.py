"""Take screenshots of the admin, filled with data for the example shop.

    python -m tests.browser.screenshots                 # the images in docs/images
    python -m tests.browser.screenshots --all TEMP_DIRECTORY    # each page in every size and theme

Requires Chromium, like the tests in this directory, and Pillow to compress the images.
"""

import argparse
import contextlib
import os
import sys
import tempfile
from io import BytesIO
from pathlib import Path

import django

ROOT = Path(__file__).resolve().parent.parent.parent
TEMP_DIRECTORY = tempfile.TemporaryDirectory(prefix="leasequeue-pictures-")
os.environ["DJANGO_SETTINGS_MODULE"] = "config.settings"
os.environ["SHOP_DATABASE"] = f"{TEMP_DIRECTORY.name}/shop.sqlite3"
sys.path.insert(0, str(ROOT / "example_project"))
django.setup()

from django.conf import settings  # noqa: E402
from django.contrib.auth.models import User  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.db import connections  # noqa: E402
from django.test import Client, override_settings  # noqa: E402

from tests.browser import chrome, programs, server, shop  # noqa: E402
from tests.browser.visitor import Visitor  # noqa: E402

IMAGES = ROOT / "docs" / "images"
COLOURS = 128
JOBS = "/admin/leasequeue/job/"
TALL_DESKTOP = (1280, 1000)
# The screenshots used in the docs. Maps each image name to (page, size, theme).
DOCS_SCREENSHOTS = {
    "job-list": ("jobs", chrome.DESKTOP, "light"),
    "dashboard": ("dashboard", TALL_DESKTOP, "dark"),
}


@contextlib.contextmanager
def shop_visitor():
    """Serve the example shop, and yield a Visitor that is logged in as a superuser."""
    with TEMP_DIRECTORY, contextlib.closing(connections["default"]):
        call_command("migrate", verbosity=0)
        shop.create_rows()
        client = Client()
        client.force_login(User.objects.create_superuser("ann", first_name="Ann"))
        with (
            override_settings(TIME_ZONE="Europe/Paris", DEBUG=False),
            server.run_server(settings.MIDDLEWARE) as url,
        ):
            driver = chrome.start(programs.find())
            try:
                visitor = Visitor(driver, url)
                visitor.log_in(client)
                yield visitor
            finally:
                driver.quit()


def get_page_urls():
    """Return the URL of each page that can be captured, by page name."""
    failed = shop.get_failed_job()
    waiting = failed.__class__.objects.filter(task=shop.STOCKTAKE_TASK).latest("pk")
    running = failed.__class__.objects.filter(status="running").latest("pk")
    return {
        "jobs": JOBS,
        "job": f"{JOBS}{failed.pk}/change/",
        "waiting": f"{JOBS}{waiting.pk}/change/",
        "running": f"{JOBS}{running.pk}/change/",
        "confirm": f"{JOBS}{failed.pk}/retry/",
        "start-over": f"{JOBS}{failed.pk}/start_over/",
        "change": f"{JOBS}{waiting.pk}/modify/",
        "queues": "/admin/leasequeue/queue/",
        "pause": "/admin/leasequeue/queue/add/",
        "schedules": "/admin/leasequeue/schedule/",
        "schedule": "/admin/leasequeue/schedule/1/change/",
        "schedule-add": "/admin/leasequeue/schedule/add/",
        "workers": "/admin/leasequeue/worker/",
        "worker": "/admin/leasequeue/worker/1/change/",
        "dashboard": f"{JOBS}dashboard/",
        "errors": f"{JOBS}errors/",
        "tasks": f"{JOBS}tasks/",
        "task": f"{JOBS}task/?name={shop.STOCK_TASK}",
        "limits": f"{JOBS}limits/",
        "groups": f"{JOBS}groups/",
        "group": f"{JOBS}group/?label=month-end:stock",
        "dispatch": f"{JOBS}dispatch/?task={shop.MAIL_TASK}",
        "index": "/admin/",
    }


def take_screenshot(visitor, path, size, theme, file, full_page=False):
    """Save a screenshot of a page at the given size or, if `full_page`, at its full height."""
    shop.refresh_workers()
    visitor.set_viewport(size, theme)
    visitor.open(path)
    if full_page:
        height = visitor.run("return document.documentElement.scrollHeight")
        visitor.set_viewport((size[0], min(height, 4000)), theme)
    _save_compressed(visitor.driver.get_screenshot_as_png(), file)


def _save_compressed(png, file):
    from PIL import Image

    picture = Image.open(BytesIO(png)).convert("RGB")
    small = picture.quantize(COLOURS, kmeans=2, dither=Image.Dither.NONE)
    small.save(file, optimize=True)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--all", type=Path, metavar="FOLDER", help="where to put all")
    parser.add_argument("--page", action="append", help="only this page, with --all")
    options = parser.parse_args()
    with shop_visitor() as visitor:
        urls = get_page_urls()
        if options.all is None:
            IMAGES.mkdir(exist_ok=True)
            for name, (page, size, theme) in DOCS_SCREENSHOTS.items():
                take_screenshot(
                    visitor, urls[page], size, theme, IMAGES / f"{name}.png"
                )
            return
        options.all.mkdir(exist_ok=True, parents=True)
        for page, path in urls.items():
            if options.page and page not in options.page:
                continue
            for size, device in ((chrome.DESKTOP, "desktop"), (chrome.PHONE, "phone")):
                for theme in ("light", "dark"):
                    file = options.all / f"{page}-{device}-{theme}.png"
                    take_screenshot(visitor, path, size, theme, file, full_page=True)


if __name__ == "__main__":
    main()
