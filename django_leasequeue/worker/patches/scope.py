"""Replace other libraries' functions, and restore them once no thread needs the patches."""

import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from types import ModuleType
from typing import Any

_lock = threading.RLock()
# The number of open KeepPatches blocks. A web process may run several workers at once.
_block_count = 0
_undo = ExitStack()
_wrapped: set[tuple[Any, str]] = set()


class KeepPatches:
    """Keeps all patches in place until this block and those of other threads have ended."""

    def __enter__(self) -> None:
        global _block_count
        with _lock:
            _block_count += 1

    def __exit__(self, *_: object) -> None:
        global _block_count
        with _lock:
            _block_count -= 1
            if not _block_count:
                _undo.close()
                _wrapped.clear()


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Make calls of an attribute go to `wrapper(original, *args, **kwargs)`."""
    with _lock:
        if not _block_count or (owner, name) in _wrapped:
            return
        original = getattr(owner, name)

        @wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            # Other code may still refer to this function after the patch has been removed.
            if not _block_count:
                return original(*args, **kwargs)
            return wrapper(original, *args, **kwargs)

        if isinstance(owner, ModuleType):
            # Otherwise pickle would fail, as in pool.map(os.system, commands).
            call.__module__ = owner.__name__
        _wrapped.add((owner, name))
        _undo.callback(_restore, owner, name, vars(owner).get(name), call)
        setattr(owner, name, call)


def is_missing(owner: Any, name: str) -> bool:
    """Return whether the process is running jobs without a patch of this attribute."""
    return _block_count > 0 and (owner, name) not in _wrapped


def _restore(owner: Any, name: str, previous: Any, replacement: Any) -> None:
    if vars(owner).get(name) is not replacement:
        return  # Another library has wrapped the replacement, and would lose its patch.
    if previous is None:
        delattr(owner, name)  # The attribute was inherited.
    else:
        setattr(owner, name, previous)


def override_setting(settings: dict[str, Any], name: str, value: Any) -> None:
    """Replace an existing entry of a settings dictionary."""
    with _lock:
        _undo.callback(settings.update, {name: settings[name]})
        settings[name] = value
