"""The start of a child: what its supervisor hands to it, and the project's own set-up.

This file is also the program that a child process runs. Until the project has set up Django it
imports the standard library and the bare `django` alone: what manage.py does first, such as
patching or tracing modules, has to come before they are imported.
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

# Set until the project has set up Django. What may be done only once on a machine, such as
# opening a port in manage.py, can ask for it.
VARIABLE = "LEASEQUEUE_CHILD"
# Signals that are held back while a child starts, until it has said how it takes them.
HELD_BACK = (signal.SIGINT, signal.SIGHUP, signal.SIGTERM)
# More objects than imports make.
_NO_SEARCH = 100_000_000


@dataclass(slots=True, kw_only=True)
class ChildBootstrap:
    """A child's options; as file descriptors its ends of the two pipes and its board."""

    options: str
    reports: int
    control: int
    board: int
    # The descriptor of its WatchdogFile. None from a supervisor of an earlier release.
    watchdog: int | None = None
    # The parent's sys.path: a project may be importable only by what manage.py added.
    path: list[str]
    # PYTHONPATH as the project's own processes are to see it.
    python_path: str | None
    # The program that called Django's command line in the parent, and its arguments: a file,
    # or a module that was started by `python -m`. None if it was another kind of program.
    program: str | None = None
    is_module: bool = False
    arguments: list[str] = field(default_factory=list)
    # Set by the child once all that it runs is imported.
    is_ready: bool = False
    # What gc.get_threshold() was before the imports.
    thresholds: tuple[int, ...] = ()

    @classmethod
    def make(
        cls,
        options: str,
        reports: int,
        control: int,
        board: int,
        watchdog: int | None = None,
    ) -> "ChildBootstrap":
        """Return the bootstrap of a new child of this process."""
        program, is_module, arguments = _program() or (None, False, [])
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

    def environment(self) -> dict[str, str]:
        """Return the child's environment: this one's, and the bootstrap."""
        return {
            **os.environ,
            VARIABLE: json.dumps(asdict(self)),
            # To find Django and this package; apply() puts the project's own value back.
            "PYTHONPATH": os.pathsep.join(self.path),
        }

    @classmethod
    def take(cls) -> "ChildBootstrap":
        """Return the bootstrap of this process, which a newer supervisor may have written."""
        known = {field.name for field in fields(cls)}
        raw = json.loads(os.environ[VARIABLE])
        return cls(**{key: value for key, value in raw.items() if key in known})

    def apply(self) -> None:
        """Make imports work as in the parent, here and in processes started from here."""
        sys.path[:] = self.path
        if self.python_path is None:
            os.environ.pop("PYTHONPATH", None)
        else:
            os.environ["PYTHONPATH"] = self.python_path
        for descriptor in (self.reports, self.control, self.board, self.watchdog):
            if descriptor is not None:
                os.set_inheritable(descriptor, False)

    def search_for_garbage(self) -> None:
        """Have Python search for garbage as usual, unless the project has set when it does."""
        if gc.get_threshold()[0] == _NO_SEARCH:
            gc.set_threshold(*self.thresholds)

    def set_up(self, then: Callable[[BaseException | None], None]) -> NoReturn:
        """Have the project set up Django as it did in the parent, call `then(None)` and exit.

        The parent's program is run once more, with its arguments, as far as to
        django.setup(): what follows there is not run. If it fails before, Django is set up
        without it, and `then` gets what it raised.
        """
        process, setup, main = os.getpid(), django.setup, sys.modules["__main__"]

        def go_on(failure: BaseException | None = None) -> NoReturn:
            # Processes that tasks start by multiprocessing import it.
            sys.modules["__main__"] = main
            os.environ.pop(VARIABLE, None)
            then(failure)
            sys.exit()

        def set_up_and_go_on(set_prefix: bool = True) -> None:
            django.setup = setup
            setup(set_prefix)
            if os.getpid() == process:  # else it is a copy that the program has forked
                go_on()

        if self.program is None:
            setup()
            go_on()
        django.setup = set_up_and_go_on
        try:
            sys.argv = [self.program, *self.arguments]
            if self.is_module:
                runpy.run_module(self.program, run_name="__main__", alter_sys=True)
            else:
                runpy.run_path(self.program, run_name="__main__")
            raise RuntimeError(f"{self.program} ended without setting up Django.")
        except BaseException as error:
            if django.setup is setup or os.getpid() != process:
                raise
            failure = error
        django.setup = setup
        try:
            setup()
        except Exception:
            # Most likely for the same reason, of which the first error tells more.
            raise failure from None
        go_on(failure)


def command(number: int) -> list[str]:
    """Return the command of a child. `number` is only for people who list processes."""
    flags = [f"-W{option}" for option in sys.warnoptions]
    for name, value in sys._xoptions.items():
        flags.append(f"-X{name}" if value is True else f"-X{name}={value}")
    # This file keeps its place: a later release may be installed by the time this is run.
    # Without -P, Python would look for modules in this file's folder first.
    return [sys.executable, *flags, "-P", __file__, str(number)]


def _program() -> tuple[str, bool, list[str]] | None:
    """Return the program and the arguments by which Django's command line is running.

    Only if the command is named among the arguments: a program that runs commands of its own
    choice may do more beside, which is not to be done once more by each child.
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
    """Return the arguments as they were given, since a program may take out its own."""
    for place, word in enumerate(sys.orig_argv):
        if word in names:
            return sys.orig_argv[place + 1 :]
    return sys.argv[1:]


def main() -> None:
    """Set up the project, run jobs until told to stop, and exit with 0."""
    pid, bootstrap = os.getpid(), ChildBootstrap.take()
    bootstrap.apply()
    # What imports make stays. To search it for garbage again and again while they go on takes
    # a fifth of the time of a start.
    bootstrap.thresholds = gc.get_threshold()
    gc.set_threshold(_NO_SEARCH)
    # Ctrl-C and a closing terminal reach the whole process group; what follows is for the
    # supervisor to say. It starts its children with all blocked, so that none comes early.
    # Ignored rather than handled: so programs that a task runs live on, too.
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    early: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: early.append(number))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, HELD_BACK)

    def work(failure: BaseException | None) -> None:
        from django_leasequeue.worker.child import process

        process.work(bootstrap, failure, early)

    try:
        bootstrap.set_up(work)
    except BaseException as error:
        if bootstrap.is_ready or os.getpid() != pid:
            raise
        if not json.loads(bootstrap.options).get("reload"):
            raise
        sys.excepthook(type(error), error, error.__traceback__)
        from django_leasequeue.worker.child import process

        process.wait_for_change(bootstrap, error)


# command() runs this file by its path, a supervisor of release 0.1.0 by `python -m`.
if __name__ == "__main__":
    main()
