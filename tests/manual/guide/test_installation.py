"""Run the examples of docs/guide/installation.md.

tests/unit/repository/test_dockerfile.py builds and installs the wheel as the page says.
"""

import os
import sqlite3
import subprocess
import sys
import tomllib
from contextlib import closing

from tests.support import documents
from tests.support.processes import ROOT

PAGE = (ROOT / "docs/guide/installation.md").read_text()


def test_requirement_names_the_current_wheel():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wheel = f"{project['name'].replace('-', '_')}-{project['version']}-py3-none-any.whl"
    assert documents.blocks("text", PAGE) == [f"./vendor/{wheel}[postgres]\n"]
    assert {"postgres", "mysql", "celery"} <= project["optional-dependencies"].keys()


def test_new_project_gets_the_tables(tmp_path):
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    env.pop("DJANGO_SETTINGS_MODULE", None)

    def run(line):
        command = [sys.executable, *line.removeprefix("$ python ").split()]
        subprocess.run(command, cwd=tmp_path, env=env, check=True)

    run("$ python -m django startproject config .")
    with (tmp_path / "config/settings.py").open("a") as settings:
        settings.writelines(documents.blocks("python", PAGE))
    for line in documents.blocks("console", PAGE)[-1].splitlines():
        run(line)
    with closing(sqlite3.connect(tmp_path / "db.sqlite3")) as database:
        assert database.execute("SELECT * FROM leasequeue_job").fetchall() == []
