"""Discover the admin's pages by following its links."""

import re
from collections import Counter
from html import unescape
from urllib.parse import urlsplit

from django.urls import resolve

# Matches URLs of Django's own that aren't followed: logging in and out, other apps, and
# differently sorted lists.
IGNORED_URL_RE = re.compile(
    r"/(logout|login|password_change|jsi18n|auth|r)/|_changelist_filters|\?o="
)


def get_linked_paths(client, root, max_per_model=8):
    """Return the paths of the queue's admin pages under `root`. See crawl()."""
    return list(crawl(client, root, max_per_model))


def crawl(client, root, max_per_model=8):
    """Follow the links under `root`, and return a dict of path to response.

    For each model, visit at most `max_per_model` change pages and up to three variants
    of the filtered list. Visit every other view, such as an action's confirmation page,
    only once.
    """
    responses, counts = {}, Counter()
    pending_paths = [root]
    while pending_paths:
        path = pending_paths.pop(0)
        view = resolve(urlsplit(path).path).view_name
        kind = view.rpartition("_")[2]
        limit = {"change": max_per_model, "changelist": min(max_per_model, 3)}.get(
            kind, 1
        )
        if kind == "dispatch":
            limit = 2  # The list of tasks, and the form of the first one.
        if path in responses or counts[view] == limit:
            continue
        counts[view] += 1
        response = responses[path] = client.get(path, follow=True)
        assert response.status_code == 200, (path, response.status_code)
        pending_paths += [
            link for link in _extract_links(response, path) if link.startswith(root)
        ]
    return responses


def _extract_links(response, path):
    for link in re.findall(r'<a\b[^>]*?\shref="([^"]*)"', response.content.decode()):
        url = urlsplit(unescape(link))
        if url.netloc or url.scheme or not (url.path or url.query):
            continue
        target = url.path or path.partition("?")[0]
        target += f"?{url.query}" if url.query else ""
        if not IGNORED_URL_RE.search(target):
            yield target
