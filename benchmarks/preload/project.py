"""Generates `large_project`, a Django app that is slow to import and fills memory."""

import compileall
import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.database import ROOT

# These sizes give about a second of imports and 150 MB of objects.
MODULES = 430
_CLASSES_PER_MODULE, _RECORDS_PER_CLASS = 40, 3

_CLASS = '''
class Item{n}:
    """An item of kind {n} in module {module}."""

    label = "item {module}.{n}"

    def __init__(self, number):
        self.number = number
        self.fields = {{"name": f"{{self.label}} {{number}}", "sizes": [number, {n}]}}

    def __repr__(self):
        return f"<Item{n} of module {module}: {{self.number}}>"

    @property
    def size(self):
        return sum(self.fields["sizes"])

    def validate(self, limit={n}):
        if self.size > limit:
            raise ValueError("Item {module}.{n} is too large.")


def create_items_{n}(count):
    return [Item{n}(number) for number in range(count)]


ITEMS += create_items_{n}({records})
'''
_MODULE = """\
from dataclasses import dataclass
from enum import Enum

ITEMS = []
Status = Enum("Status", "draft open paid shipped closed")


@dataclass(frozen=True, order=True)
class Summary:
    count: int
    size: int
    status: Status = Status.draft


def summarize():
    return Summary(len(ITEMS), sum(item.size for item in ITEMS))

"""
_PACKAGE = """\
from importlib import import_module

MODULES = [import_module(f"large_project.module_{{n}}") for n in range({modules})]
"""
_MEASURE_IMPORT = """\
import os, pathlib, time
def read():
    pages = int(pathlib.Path("/proc/self/statm").read_text().split()[1])
    return time.process_time(), pages * os.sysconf("SC_PAGE_SIZE")
before = read()
import large_project
print(*(end - start for start, end in zip(before, read())))
"""


@contextlib.contextmanager
def temporary_project(modules: int) -> Iterator[Path]:
    """Yield a temporary directory that holds the app."""
    # An installed package has bytecode, but a clone may have none.
    for name in ("django_leasequeue", "benchmarks"):
        compileall.compile_dir(ROOT / name, quiet=1)
    with tempfile.TemporaryDirectory() as name:
        generate_project(Path(name), modules)
        yield Path(name)


def generate_project(directory: Path, modules: int) -> None:
    """Write the app and its bytecode into `directory`."""
    package = directory / "large_project"
    package.mkdir()
    (package / "__init__.py").write_text(_PACKAGE.format(modules=modules))
    for module in range(modules):
        classes = (
            _CLASS.format(module=module, n=n, records=_RECORDS_PER_CLASS)
            for n in range(_CLASSES_PER_MODULE)
        )
        (package / f"module_{module}.py").write_text(_MODULE + "\n".join(classes))
    compileall.compile_dir(package, quiet=1)


def measure_import(directory: Path) -> tuple[float, float]:
    """Return the CPU seconds and the bytes that importing the app costs a new process."""
    command = [sys.executable, "-c", _MEASURE_IMPORT]
    seconds, size = subprocess.check_output(command, cwd=directory).split()
    return float(seconds), float(size)
