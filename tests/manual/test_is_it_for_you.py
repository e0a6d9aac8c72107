"""Check the line for requirements.txt in docs/guide/is_it_for_you.md."""

import tomllib

from tests.support import documents
from tests.support.processes import ROOT


def test_requirement_names_the_current_wheel():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wheel = f"{project['name'].replace('-', '_')}-{project['version']}-py3-none-any.whl"
    page = (ROOT / "docs/guide/is_it_for_you.md").read_text()
    assert documents.blocks("text", page) == [f"./vendor/{wheel}[postgres]\n"]
    assert "postgres" in project["optional-dependencies"]
