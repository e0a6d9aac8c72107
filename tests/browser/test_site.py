"""The layout of the built manual."""

import subprocess
import sys

import pytest

from tests.browser.chrome import PHONE, set_viewport
from tests.support.processes import ROOT

pytest.importorskip("sphinx", reason="Requires the `docs` extra")

# Between them, these widths cover each arrangement of the theme's two sidebars.
SIZES = [(1400, 900), (1024, 900), (800, 900), PHONE]


@pytest.mark.slow
def test_no_page_scrolls_sideways(chrome, tmp_path):
    command = [sys.executable, "-m", "sphinx", "-q", ROOT / "docs", tmp_path]
    subprocess.run(command, check=True)
    # The downloads are source files, such as templates, that the internals link to.
    pages = sorted({*tmp_path.rglob("*.html")} - {*tmp_path.glob("_downloads/*/*")})
    assert pages
    try:
        for page in pages:
            chrome.get(page.as_uri())
            for size in SIZES:
                set_viewport(chrome, size)
                width = chrome.execute_script(
                    "return document.documentElement.scrollWidth"
                )
                assert width <= size[0], page.relative_to(tmp_path)
    finally:
        chrome.get("about:blank")
        set_viewport(chrome)
