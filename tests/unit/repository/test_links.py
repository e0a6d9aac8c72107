"""Tests that links and references to the manual lead to a page and a heading."""

import re

import pytest

from tests.support.processes import ROOT

DOCS = ROOT / "docs"
PAGES = sorted(
    [*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *(ROOT / "benchmarks").rglob("*.md")]
)


def read_prose(page):
    return re.sub(r"^ *```.*?^ *```$", "", page.read_text(), flags=re.M | re.S)


def list_links(page):
    links = re.findall(r"\]\(([^)\s]+)\)", read_prose(page))
    return [link for link in links if "://" not in link]


def list_anchors(page):
    titles = re.findall(r"^#+ (.+)$", read_prose(page), re.M)
    titles = [re.sub(r"(?<=\])\(.*?\)|[^\w -]", "", title) for title in titles]
    return [title.lower().replace(" ", "-") for title in titles]


def is_broken(link, page):
    path, _, anchor = link.partition("#")
    target = page.parent / path if path else page
    return not target.exists() or (bool(anchor) and anchor not in list_anchors(target))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_are_not_broken(page):
    assert [link for link in list_links(page) if is_broken(link, page)] == []


def test_source_names_pages_that_exist():
    broken = [
        f"{file.relative_to(ROOT)}: {link}"
        for folder in ("django_leasequeue", "example_project", "benchmarks")
        for file in (ROOT / folder).rglob("*.py")
        for link in re.findall(r"docs/[\w/]+\.md(?:#[\w-]+)?", file.read_text())
        if is_broken(link, ROOT / "README.md")
    ]
    assert broken == []


@pytest.mark.parametrize("folder", ["guide", "reference", "internals"])
def test_index_links_to_every_page_of_its_folder(folder):
    pages = {page.name for page in (DOCS / folder).glob("*.md")}
    assert pages - set(list_links(DOCS / folder / "index.md")) == {"index.md"}
