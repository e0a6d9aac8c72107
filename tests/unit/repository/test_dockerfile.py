"""Replay the manual's Dockerfile in an empty folder, with the wheel that the manual recommends.

Docker isn't involved, so FROM and USER are skipped. The dependencies come from the
tests' environment.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from tests.support import documents
from tests.support.processes import ROOT

MANAGE_PY = """
import os
import django_leasequeue
from django.core.management import execute_from_command_line

assert django_leasequeue.__file__.startswith(os.environ["PIP_TARGET"])
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line()
"""
SETTINGS_PY = """
INSTALLED_APPS = ["django_leasequeue"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
"""


@pytest.mark.slow
def test_steps_install_the_vendored_wheel_and_start_a_worker(tmp_path):
    project, image = tmp_path / "project", tmp_path / "image"
    project.mkdir()
    image.mkdir()
    packages = str(tmp_path / "packages")
    env = os.environ | {"PIP_NO_INDEX": "1", "PIP_NO_DEPS": "1"}
    env |= {"PIP_TARGET": packages, "PYTHONPATH": packages}

    def run(program, *arguments, cwd=image):
        prefix = [] if program == "python" else ["-m", program]
        command = [sys.executable, *prefix, *arguments]
        subprocess.run(command, cwd=cwd, env=env, check=True)

    page = (ROOT / "docs/guide/installation.md").read_text()
    [build] = re.findall(r"\$ (python -m pip wheel .*) ~/django_leasequeue", page)
    run(*build.split(), "--no-build-isolation", ROOT, cwd=project)
    (project / "requirements.txt").write_text(documents.blocks("text", page)[0])
    (project / "manage.py").write_text(MANAGE_PY)
    (project / "settings.py").write_text(SETTINGS_PY)

    page = (ROOT / "docs/reference/deployment.md").read_text()
    *steps, last_step = documents.blocks("dockerfile", page)[0].splitlines()
    for step in steps:
        match shlex.split(step):
            case ["COPY", source, target]:
                if (project / source).is_dir():
                    shutil.copytree(
                        project / source, image / target, dirs_exist_ok=True
                    )
                else:
                    shutil.copy(project / source, image / target)
            case ["RUN", *command]:
                run(*command)
            case ["ENV", assignment]:
                env.update([assignment.split("=")])
            case [instruction, *_]:
                assert instruction in ("#", "FROM", "WORKDIR", "USER")
    run("python", "manage.py", "migrate")
    run(*json.loads(last_step.removeprefix("CMD")), "--drain")
