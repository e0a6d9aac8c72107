"""Find the classes of a stored object by their paths, without importing any module.

An exception whose class is merely not imported can be replaced by a substitute with the same
bases, since no `except` clause can name that class. A clause can name a class that has moved.
"""

import sys
from importlib.util import find_spec
from types import ModuleType
from typing import Any

from django_leasequeue.tasks.tracebacks import get_class_path

#: The attribute that marks a substitute. It holds the names of the classes that are missing.
SUBSTITUTE = "_leasequeue_substitute"


def get_loaded_classes(base: type) -> dict[str, list[Any]]:
    """Return a class and its subclasses by path, without those that stand in for another."""
    classes: dict[str, list[Any]] = {}
    remaining = [base]
    for kind in remaining:
        is_stand_in = SUBSTITUTE in vars(kind) or "_declared_class" in vars(kind)
        if not is_stand_in and kind not in classes.setdefault(get_class_path(kind), []):
            classes[get_class_path(kind)].append(kind)
            remaining += type.__subclasses__(kind)
    return classes


def get_exception_class(path: str) -> type[BaseException] | None:
    """Return the class that a loaded module defines or imports under this path, if any."""
    module, names = _split_path(path)
    value: Any = sys.modules.get(module)
    for name in names:
        # A module's __getattr__() may import. A relation creates its exception on first use.
        is_module = isinstance(value, ModuleType)
        value = vars(value).get(name) if is_module else getattr(value, name, None)
    is_class = isinstance(value, type) and issubclass(value, BaseException)
    return value if is_class else None


def find_moved_class(description: list[Any]) -> str | None:
    """Return the path of an exception's class or base that was moved, renamed or removed."""
    match description:
        case ["exception", paths, _, {"exceptions": [_, list(members)]}]:
            moved = [_find_moved_path(paths), *map(find_moved_class, members)]
            return next(filter(None, moved), None)
        case ["exception", paths, _, _]:
            return _find_moved_path(paths)
    return None


def _find_moved_path(paths: list[str]) -> str | None:
    """Return the first of these paths, a class's and those of its bases, that is gone."""
    if get_exception_class(paths[0]):
        return None
    loaded = get_loaded_classes(BaseException)
    if paths[0] in loaded:
        return None
    for path in paths[:-1]:
        # Each call of a function, and each botocore client, creates such classes anew.
        is_temporary = "<locals>" in path or path.startswith("botocore.errorfactory.")
        is_found = path in loaded or get_exception_class(path)
        if not (is_found or is_temporary or _is_in_unloaded_module(path)):
            return path
    # The class's old module may still exist, though nothing imports it.
    names = [path.rpartition(".")[2] for path in paths]
    for path, (kind, *_) in loaded.items():
        if path.endswith(f".{names[0]}") and names == [
            base.__name__ for base in kind.__mro__
        ]:
            return None if "<locals>" in paths[0] else paths[0]
    return None


def _split_path(path: str) -> tuple[str, list[str]]:
    """Return the innermost loaded module in a path, or "", and the names that follow it."""
    names = path.split(".")
    for count in range(len(names) - 1, 0, -1):
        if (module := ".".join(names[:count])) in sys.modules:
            return module, names[count:]
    return "", names


def _is_in_unloaded_module(path: str) -> bool:
    module, names = _split_path(path)
    if len(names) < 2 or (module and not hasattr(sys.modules[module], "__path__")):
        return False
    # find_spec() imports only the parent package, which is loaded.
    return find_spec(f"{module}.{names[0]}".lstrip(".")) is not None
