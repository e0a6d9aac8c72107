"""Measure what the app adds to the start of a process: `python -m benchmarks.startup`.

Compares two projects made by `startproject`, which include the admin and use SQLite.
One also installs this app. Times are the CPU time of whole processes, with cached
bytecode. The projects take turns, so that a change in load affects both.
"""

import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.harness.database import ROOT
from benchmarks.harness.program import create_parser, run_program

# Maps each measure to the code that follows django.setup().
MEASURES = {
    "setup": "",
    "urls": "import project.urls",
    "check": "django.core.management.execute_from_command_line(['', 'check'])",
    "migrate": "django.core.management.execute_from_command_line(['', 'migrate'])",
}
PROGRAM = """\
import sys, django, django.core.management
django.setup()
{code}
print(sum(name.startswith("django_leasequeue") for name in sys.modules))
"""


def main():
    """Run the benchmark and print a table."""
    parser = create_parser("startup", __doc__, turns=15)
    parser.add_argument("--only", choices=MEASURES, nargs="+", default=list(MEASURES))
    parser.add_argument("--tree", type=Path, default=ROOT, help="the clone to measure")
    options = parser.parse_args()
    print("| measure | without the app | with the app | ratio | modules of the app |")
    print("|---|--:|--:|--:|--:|")
    with tempfile.TemporaryDirectory() as directory:
        project = Project(Path(directory), options.tree.resolve())
        for name in options.only:
            _compare(project, name, options.turns)


class Project:
    """A new project with the settings modules `settings` and `settings_with_app`."""

    def __init__(self, path, tree):
        self.path = path
        self.environment = os.environ | {
            "DJANGO_SETTINGS_MODULE": "",
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTHONPATH": str(tree),
        }
        self._run_python("-m", "django", "startproject", "project", ".")
        (path / "project/settings_with_app.py").write_text(
            "from .settings import *\nINSTALLED_APPS += ['django_leasequeue']\n"
        )

    def measure(self, settings, code):
        """Run `code` on an empty database. Return the CPU seconds and the number of modules."""
        for file in self.path.glob("db.sqlite3*"):
            file.unlink()
        self.environment["DJANGO_SETTINGS_MODULE"] = f"project.{settings}"
        before = _get_cpu_time_of_children()
        output = self._run_python("-c", PROGRAM.format(code=code))
        return _get_cpu_time_of_children() - before, int(output.split()[-1])

    def _run_python(self, *arguments):
        process = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.path,
            env=self.environment,
            capture_output=True,
            text=True,
        )
        if process.returncode:
            sys.exit(process.stderr)
        return process.stdout


def _compare(project, name, turns):
    samples = []
    for _ in range(turns + 1):
        plain, _ = project.measure("settings", MEASURES[name])
        with_app, modules = project.measure("settings_with_app", MEASURES[name])
        samples.append((plain, with_app, with_app / plain))
    # The first turn only fills the bytecode cache.
    plain, with_app, ratio = map(median, zip(*samples[1:], strict=True))
    print(f"| {name} | {plain:.3f} s | {with_app:.3f} s | {ratio:.2f} | {modules} |")


def _get_cpu_time_of_children():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


if __name__ == "__main__":
    run_program(main)
