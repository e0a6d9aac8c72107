"""The package uses private names of other libraries only where private_names.py allows them."""

import ast
import re
from collections import defaultdict
from functools import cache
from typing import NamedTuple

from tests.support.private_names import (
    DOCUMENTED,
    NAMES_BY_TEST,
    OF_ASYNCIO,
    OF_CELERY,
    OF_LOGGING,
)
from tests.support.processes import ROOT

PACKAGE = ROOT / "django_leasequeue"
PLACES = {
    name: place for names in NAMES_BY_TEST.values() for name, place in names.items()
}
PRIVATE = re.compile(r"_[A-Za-z]\w*")


class Use(NamedTuple):
    dotted_name: str
    module: str
    #: The line at which the surrounding top-level statement starts.
    statement: int
    is_write: bool


def get_names(node, imports):
    """Return the dotted names that a node reads, writes or overrides."""
    match node:
        case ast.Attribute(value=ast.Name(id=owner) | ast.Attribute(attr=owner)):
            return [f"{owner}.{node.attr}"]
        case ast.Attribute():
            return [f".{node.attr}"]
        case ast.Name() if node.id in imports:
            return [imports[node.id]]
        case ast.ClassDef() if node.bases:
            methods = [item for item in node.body if isinstance(item, ast.FunctionDef)]
            return [f"self.{method.name}" for method in methods]
        case ast.Constant(value=str(text)) if PRIVATE.fullmatch(text):
            return [f"string.{text}"]
        case ast.Call(
            func=ast.Name(id="getattr" | "hasattr" | "setattr"),
            args=[owner, ast.Constant(value=name), *_],
        ):
            return [f"{ast.unparse(owner)}.{name}"]
        case ast.Call(func=ast.Name(id="set_existing_attributes")):
            return [f"overwritten.{keyword.arg}" for keyword in node.keywords]
    return []


@cache
def read_package():
    """Return the uses by their last name, and the names that each module defines itself."""
    uses, defined = defaultdict(set), defaultdict(set)
    for path in PACKAGE.rglob("*.py"):
        module = path.relative_to(PACKAGE).as_posix()
        if module.startswith("migrations/0"):
            continue
        imports = {}
        for statement in ast.parse(path.read_text()).body:
            for node in ast.walk(statement):
                match node:
                    case ast.ImportFrom() if not node.module.startswith(PACKAGE.name):
                        for alias in node.names:
                            imports[alias.asname or alias.name] = (
                                f"{node.module}.{alias.name}"
                            )
                    case ast.FunctionDef() | ast.AsyncFunctionDef():
                        defined["methods"].add(node.name)
                    case (
                        ast.Attribute(
                            value=ast.Name(id="self"), attr=name, ctx=ast.Store()
                        )
                        | ast.Name(id=name, ctx=ast.Store())
                    ):
                        defined[module].add(name)
                for name in get_names(node, imports):
                    if name in OF_CELERY and module.startswith("contrib/celery/"):
                        continue
                    is_write = name.startswith("overwritten.") or isinstance(
                        getattr(node, "ctx", None), ast.Store
                    )
                    use = Use(name, module, statement.lineno, is_write)
                    uses[name.rpartition(".")[2]].add(use)
    return uses, defined


def find_uses(name):
    uses, _ = read_package()
    candidates = uses[name.rpartition(".")[2]]
    return [use for use in candidates if f".{use.dotted_name}".endswith(f".{name}")]


def test_listed_names_are_used_only_in_their_place():
    misplaced = [
        (name, use)
        for name, place in PLACES.items()
        for use in find_uses(name)
        if not use.module.startswith(place)
    ]
    assert misplaced == []


def test_a_name_that_belongs_to_a_module_has_one_accessor():
    for name, place in PLACES.items():
        if place.endswith(".py"):
            # A setter may stand beside the getter.
            reads = [use for use in find_uses(name) if not use.is_write]
            assert len({use.statement for use in reads}) <= 1, (name, reads)


def test_listed_names_are_still_used():
    assert [name for name in PLACES if not find_uses(name)] == []


def test_underscore_names_of_other_libraries_are_listed():
    uses, defined = read_package()
    listed = {use for name in PLACES for use in find_uses(name)}
    anywhere = set().union(*defined.values())
    unlisted = []
    for name in (
        set(filter(PRIVATE.fullmatch, uses)) - DOCUMENTED - OF_LOGGING - OF_ASYNCIO
    ):
        for use in uses[name] - listed:
            # A class may inherit an attribute from another module of the package.
            is_self = use.dotted_name.startswith("self.")
            own = anywhere if is_self else defined[use.module] | defined["methods"]
            # A bare string may only look like a name, such as a suffix.
            if name not in own and not use.dotted_name.startswith("string."):
                unlisted.append(use)
    assert unlisted == []


def test_each_group_of_names_has_its_test():
    paths = ROOT.glob("tests/database/utils/private_api/test_*.py")
    source = "".join(path.read_text() for path in paths)
    assert [test for test in NAMES_BY_TEST if f"def {test}(" not in source] == []
