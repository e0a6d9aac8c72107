"""Keep a module out of the processes that never use it, or import it ahead of its use."""

import inspect
import sys
from importlib import import_module
from typing import Any


class LazyModule:
    """Stands for a module, and imports it when one of its attributes is first read.

    importlib's LazyLoader isn't thread-safe in all supported versions of Python.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._module: Any = None

    def __getattr__(self, name: str) -> Any:
        # Tools that inspect a module's globals probe for names such as __wrapped__.
        if name.startswith("_"):
            raise AttributeError(name)
        if self._module is None:
            self._module = import_module(self._name)
        return getattr(self._module, name)


def resolve_lazy_imports() -> None:
    """Run the imports in this package that PYTHON_LAZY_IMPORTS=all has put off so far."""
    seen: set[str] = set()
    is_lazy = getattr(sys, "get_lazy_imports", lambda: None)() == "all"
    while is_lazy and (paths := set(sys.modules) - seen):
        seen |= paths
        for path in sorted(paths):
            if path.partition(".")[0] == "django_leasequeue":
                inspect.getmembers(sys.modules[path])  # Reading a name imports it.
