"""Watch the project's code for changes, for `runjobs --reload`."""

import importlib
import sys
import traceback
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from django.utils.autoreload import iter_all_python_module_files

from django_leasequeue.worker.threads import (
    BackgroundThread,
)

if TYPE_CHECKING:
    pass


# Django's own StatReloader looks once a second, too.
_LOOK_EVERY = 1.0


class Watcher(BackgroundThread):
    """A thread that calls `changed(path)` once, for the first file that changes.

    `error`: what kept the code from being loaded. The files that it came from are watched,
    too, and so is a module that it missed: once that is there, it counts as changed.
    """

    def __init__(
        self, changed: Callable[[str], object], error: BaseException | None = None
    ) -> None:
        super().__init__("leasequeue-reload")
        self._changed = changed
        self._times: dict[Path, float] = {}
        # Files that are no modules of this process: manage.py, and those that did not load.
        self._more = {Path(file) for file in (sys.argv[0], *_files_of(error))}
        self._missing = [name for name in _missing_in(error) if not _is_there(name)]
        self._look()
        self.start()

    def work(self) -> None:
        while not self._stop.wait(_LOOK_EVERY):
            changed = self._look()
            if changed is not None:
                self._changed(str(changed))
                return

    def _look(self) -> Path | str | None:
        """Return a file that has changed since the last look, or a module that has appeared."""
        for path in iter_all_python_module_files() | self._more:
            try:
                time = path.stat().st_mtime
            except OSError:
                # Removed, or about to be replaced by an editor.
                continue
            if self._times.setdefault(path, time) != time:
                return path
        return next(filter(_is_there, self._missing), None)


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and its causes."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def _files_of(error: BaseException | None) -> Iterator[str]:
    """Yield the files that an error came through; the modules in them are not loaded."""
    for cause in _chain(error):
        for frame, _ in traceback.walk_tb(cause.__traceback__):
            yield frame.f_code.co_filename
        if isinstance(cause, SyntaxError) and cause.filename:
            yield cause.filename


def _missing_in(error: BaseException | None) -> Iterator[str]:
    """Yield the names of modules that may be what an import has missed."""
    for cause in _chain(error):
        if isinstance(cause, ImportError) and cause.name:
            yield cause.name
            # "tasks" of "from shop import tasks"; Python 3.11 does not tell it.
            if part := getattr(cause, "name_from", None):
                yield f"{cause.name}.{part}"


def _is_there(module: str) -> bool:
    importlib.invalidate_caches()
    try:
        return find_spec(module) is not None
    except Exception:  # the package that it is in may be as broken
        return False
