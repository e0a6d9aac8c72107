"""Keep a module out of the processes that never use it."""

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
