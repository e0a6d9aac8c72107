"""No module imports from a higher layer: the contracts in pyproject.toml hold."""

import ast
import subprocess
import sys
import tomllib
from graphlib import TopologicalSorter

import grimp
import pytest

from tests.support.processes import ROOT


def test_import_contracts():
    program = (
        "from importlinter.cli import lint_imports_command; lint_imports_command()"
    )
    process = subprocess.run(
        [sys.executable, "-c", program, "--no-cache"],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    assert process.returncode == 0, process.stdout + process.stderr
    assert "0 broken" in process.stdout


def test_no_import_cycles():
    """Imports inside functions count. TYPE_CHECKING imports don't: any module may need Job."""
    graph = grimp.build_graph(
        "django_leasequeue", cache_dir=None, exclude_type_checking_imports=True
    )
    imports = {m: graph.find_modules_directly_imported_by(m) for m in graph.modules}
    TopologicalSorter(imports).prepare()  # CycleError lists the modules.


def get_layers():
    """Return the module names of each layer, highest layer first."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]
    [layers] = [
        contract["layers"]
        for contract in contracts["importlinter"]["contracts"]
        if contract["type"] == "layers"
    ]
    return [layer.split(" : ") for layer in layers]


@pytest.mark.parametrize("package", ["schedules", "steps", "workflows"])
def test_each_module_of_a_split_package_has_a_layer(package):
    listed = {name for layer in get_layers() for name in layer}
    paths = (ROOT / "django_leasequeue" / package).glob("[a-z]*.py")
    assert {f"{package}.{path.stem}" for path in paths} - listed == set()


WRITE_METHODS = {
    "save",
    "delete",
    "create",
    "bulk_create",
    "bulk_update",
    "get_or_create",
}


@pytest.mark.parametrize("name", get_layers()[-1])
def test_lowest_layer_writes_no_rows(name):
    package = ROOT / "django_leasequeue"
    calls = [
        node
        for path in list(package.glob(f"{name}/*.py")) or [package / f"{name}.py"]
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
    ]
    assert [
        ast.unparse(call)
        for call in calls
        # The package never passes keywords to dict.update(), so this is QuerySet.update().
        if call.func.attr in WRITE_METHODS
        or (call.func.attr == "update" and call.keywords)
    ] == []
