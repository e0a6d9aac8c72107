"""Tests for the documentation build: which mistakes fail it and which assets it loads."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.support.processes import ROOT

pytest.importorskip("sphinx", reason="Requires the `docs` extra")

BROKEN_LINKS = {
    "[a page](nowhere.md)": "nowhere.md",
    "[a heading](other.md#nothing)": "nothing",
}


def test_broken_links_fail_the_build(tmp_path):
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    folder = tmp_path / "docs"
    folder.mkdir()
    shutil.copy(ROOT / "docs/conf.py", folder)
    shutil.copytree(ROOT / "docs/static", folder / "static")
    (folder / "index.md").write_text("# Index\n\n" + "\n\n".join(BROKEN_LINKS))
    (folder / "other.md").write_text("# In no table of contents\n")
    process = subprocess.run(
        [sys.executable, "-m", "sphinx", "-q", "-W", "--keep-going", "docs", "site"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert process.returncode == 1
    for message in [*BROKEN_LINKS.values(), "isn't included in any toctree"]:
        assert message in process.stderr
    assert process.stderr.count("WARNING") == len(BROKEN_LINKS) + 1
    page = (tmp_path / "site/index.html").read_text()
    loaded = re.findall(r"<(?:script|link|img)[^>]+(?:src|href)=\"([^\"]+)", page)
    assert "_static/site.css" in "".join(loaded)
    # All assets are local.
    assert [url for url in loaded if "//" in url] == []
