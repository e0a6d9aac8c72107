"""The entry point of a child process: read the supervisor's parameters and set up Django.

Until the project has set up Django, this module imports only the standard library and
the top-level `django` package. manage.py may patch or instrument modules, which must
happen before they are imported.
"""

import gc
import json
import os
import runpy
import signal
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import NoReturn

import django

# The environment variable that carries the ChildBootstrap. It stays set until Django is
# set up, so manage.py can check it to skip work that may happen only once per machine,
# such as opening a port.
BOOTSTRAP_ENV_VAR = "LEASEQUEUE_CHILD"
# Signals that are blocked while a child starts, until it has installed its handlers.
STARTUP_BLOCKED_SIGNALS = (signal.SIGINT, signal.SIGHUP, signal.SIGTERM)
# A garbage collection threshold so high that imports never trigger a collection.
_GC_SUSPENDED_THRESHOLD = 100_000_000


@dataclass(slots=True, kw_only=True)
class ChildBootstrap:
    """The startup parameters that a supervisor passes to a new child process.

    `options` is the WorkerOptions as JSON. The integers are file descriptors: `reports`
    is the pipe to the supervisor, `control` the pipe from it, and `board` the
    StartedJobs shared memory.
    """

    options: str
    reports: int
    control: int
    board: int
    # The file descriptor of the WatchdogFile, or None if the supervisor is an older release.
    watchdog: int | None = None
    # The parent's sys.path. The project may be importable only through entries added by manage.py.
    path: list[str]
    # The original PYTHONPATH, restored for subprocesses that the project starts.
    python_path: str | None
    # The script, or the module run with `python -m`, that invoked the management
    # command in the parent, and its arguments. None if the parent was started in
    # another way.
    program: str | None = None
    is_module: bool = False
    arguments: list[str] = field(default_factory=list)
    # Set by the child once it has imported all the code that it runs.
    is_ready: bool = False
    # The result of gc.get_threshold() before garbage collection was suspended for the imports.
    thresholds: tuple[int, ...] = ()

    @classmethod
    def create(
        cls,
        options: str,
        reports: int,
        control: int,
        board: int,
        watchdog: int | None = None,
    ) -> "ChildBootstrap":
        """Build the startup parameters for a new child of this process."""
        program, is_module, arguments = _detect_program() or (None, False, [])
        return cls(
            options=options,
            reports=reports,
            control=control,
            board=board,
            watchdog=watchdog,
            path=[os.path.abspath(entry) for entry in sys.path],
            python_path=os.environ.get("PYTHONPATH"),
            program=program,
            is_module=is_module,
            arguments=arguments,
        )

    def build_environment(self) -> dict[str, str]:
        """Return the child's environment: os.environ plus these parameters as JSON."""
        return {
            **os.environ,
            BOOTSTRAP_ENV_VAR: json.dumps(asdict(self)),
            # Lets the child find Django and this package. apply() restores the original value.
            "PYTHONPATH": os.pathsep.join(self.path),
        }

    @classmethod
    def from_environment(cls) -> "ChildBootstrap":
        """Read the parameters from the environment, ignoring keys of a newer supervisor."""
        field_names = {field.name for field in fields(cls)}
        raw = json.loads(os.environ[BOOTSTRAP_ENV_VAR])
        return cls(**{key: value for key, value in raw.items() if key in field_names})

    def apply(self) -> None:
        """Restore the parent's sys.path and PYTHONPATH, and make the descriptors
        non-inheritable.
        """
        sys.path[:] = self.path
        if self.python_path is None:
            os.environ.pop("PYTHONPATH", None)
        else:
            os.environ["PYTHONPATH"] = self.python_path
        for descriptor in (self.reports, self.control, self.board, self.watchdog):
            if descriptor is not None:
                os.set_inheritable(descriptor, False)

    def restore_gc_thresholds(self) -> None:
        """Restore the garbage collection thresholds, unless the project has set its own."""
        if gc.get_threshold()[0] == _GC_SUSPENDED_THRESHOLD:
            gc.set_threshold(*self.thresholds)

    def set_up_django(
        self, callback: Callable[[BaseException | None], None]
    ) -> NoReturn:
        """Set up Django in the same way as the parent did, call `callback(None)` and exit.

        The parent's program (usually manage.py) is run again with the same arguments,
        but only up to its call of django.setup(). If it fails before that call, Django
        is set up directly and the exception is passed to `callback`.
        """
        pid, setup, main = os.getpid(), django.setup, sys.modules["__main__"]

        def run_callback_and_exit(failure: BaseException | None = None) -> NoReturn:
            # Restore __main__, which processes started by tasks with multiprocessing import.
            sys.modules["__main__"] = main
            os.environ.pop(BOOTSTRAP_ENV_VAR, None)
            callback(failure)
            sys.exit()

        def patched_setup(set_prefix: bool = True) -> None:
            django.setup = setup
            setup(set_prefix)
            if os.getpid() == pid:  # not in a fork made by the program
                run_callback_and_exit()

        if self.program is None:
            setup()
            run_callback_and_exit()
        django.setup = patched_setup
        try:
            sys.argv = [self.program, *self.arguments]
            if self.is_module:
                runpy.run_module(self.program, run_name="__main__", alter_sys=True)
            else:
                runpy.run_path(self.program, run_name="__main__")
            raise RuntimeError(f"{self.program} ended without setting up Django.")
        except BaseException as error:
            if django.setup is setup or os.getpid() != pid:
                raise
            failure = error
        django.setup = setup
        try:
            setup()
        except Exception:
            # The cause is probably the same, and the first error is more informative.
            raise failure from None
        run_callback_and_exit(failure)


def build_command(number: int) -> list[str]:
    """Return the command line that starts a child. `number` only labels it in `ps` output."""
    flags = [f"-W{option}" for option in sys.warnoptions]
    for name, value in sys._xoptions.items():
        flags.append(f"-X{name}" if value is True else f"-X{name}={value}")
    # Don't move this file: a running supervisor uses this path after a newer release is
    # installed. -P stops Python from adding this file's directory to sys.path.
    return [sys.executable, *flags, "-P", __file__, str(number)]


def _detect_program() -> tuple[str, bool, list[str]] | None:
    """Return (program, is_module, arguments) for the running management command, or None.

    Return None unless the command's name is among the arguments. A program that chooses
    its own commands may have other side effects, which children must not repeat.
    """
    frame = sys._getframe()
    while frame.f_code.co_qualname != "ManagementUtility.execute":
        if frame.f_back is None:
            return None
        frame = frame.f_back
    main = sys.modules["__main__"]
    spec, file = getattr(main, "__spec__", None), getattr(main, "__file__", None)
    if spec is not None and spec.name != "__main__":
        program, is_module, names = spec.name, True, {spec.name, spec.parent}
    elif file is not None and Path(file).is_file():
        program, is_module, names = os.path.abspath(file), False, {sys.argv[0]}
    else:
        return None
    arguments = _arguments_after(names)
    if frame.f_locals["self"].argv[1] not in arguments:
        return None
    return program, is_module, arguments


def _arguments_after(names: set[str]) -> list[str]:
    """Return the original command line arguments; the program may have altered sys.argv."""
    for index, argument in enumerate(sys.orig_argv):
        if argument in names:
            return sys.orig_argv[index + 1 :]
    return sys.argv[1:]


def main() -> None:
    """Set up the project, run jobs until asked to stop, and exit with status 0."""
    pid, bootstrap = os.getpid(), ChildBootstrap.from_environment()
    bootstrap.apply()
    # Suspend garbage collection during imports. The objects they create are permanent,
    # and scanning them repeatedly takes a fifth of the startup time.
    bootstrap.thresholds = gc.get_threshold()
    gc.set_threshold(_GC_SUSPENDED_THRESHOLD)
    # Ctrl-C and a terminal hangup reach the whole process group, but only the
    # supervisor should react. It starts children with these signals blocked, so none
    # arrives before this point. Unlike a handler, SIG_IGN is inherited, so subprocesses
    # started by tasks survive too.
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    early_signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: early_signals.append(number))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STARTUP_BLOCKED_SIGNALS)

    def work(failure: BaseException | None) -> None:
        from django_leasequeue.worker.child import process

        process.run_child(bootstrap, failure, early_signals)

    try:
        bootstrap.set_up_django(work)
    except BaseException as error:
        if bootstrap.is_ready or os.getpid() != pid:
            raise
        if not json.loads(bootstrap.options).get("reload"):
            raise
        sys.excepthook(type(error), error, error.__traceback__)
        from django_leasequeue.worker.child import process

        process.wait_for_change(bootstrap, error)


# build_command() runs this file by its path; a 0.1.0 supervisor runs it with `python -m`.
if __name__ == "__main__":
    main()
