"""Tests for the documentation build: which mistakes fail it and which methods it shows."""

import os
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

METHODS = """\
# In no table of contents

```{eval-rst}
.. autoclass:: django_leasequeue.managers.JobQuerySet()
   :members:
```
"""


def test_broken_links_fail_the_build(tmp_path):
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    folder = tmp_path / "docs"
    folder.mkdir()
    shutil.copy(ROOT / "docs/conf.py", folder)
    shutil.copytree(ROOT / "docs/static", folder / "static")
    (folder / "index.md").write_text("# Index\n\n" + "\n\n".join(BROKEN_LINKS))
    (folder / "other.md").write_text(METHODS)
    process = subprocess.run(
        [sys.executable, "-m", "sphinx", "-q", "-W", "--keep-going", "docs", "site"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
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
    documented_methods = re.findall(
        r"JobQuerySet\.(\w+)\"", (tmp_path / "site/other.html").read_text()
    )
    assert {"prune", "claim", "start_after_groups"} & set(documented_methods) == {
        "prune"
    }
