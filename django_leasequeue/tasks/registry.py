"""The tasks that this process knows, by name; and the import of the modules that define them.

A web process imports only modules that its code uses. Where a name is unknown, all modules of
tasks are imported before the answer is no.
"""

import contextlib
import importlib
import inspect
import pkgutil
from collections.abc import Callable
from difflib import get_close_matches
from types import ModuleType
from typing import Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import module_has_submodule

from django_leasequeue import user_code
from django_leasequeue.conf import conf
from django_leasequeue.conf.settings import Rules
from django_leasequeue.exceptions import UndiscoverableTask, UnknownTask
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.recurrence import Recurrence
from django_leasequeue.tasks.redaction import CLOSED, Redaction
from django_leasequeue.user_code import without_exit

# Functions that are called with each imported module of tasks, and may register more of them.
module_hooks: list[Callable[[ModuleType], None]] = []
# Modules whose tasks every process knows after Django's setup, workers included: models, or an
# app's ready(), import them.
known_from_setup: set[str] = set()
_tasks: dict[str, TaskOptions] = {}


def register(options: TaskOptions) -> None:
    """Make a task known under its name and aliases.

    Raises ValueError if another function has one of them. The same function may register
    again, as after the reload of its module, and replaces its former options.
    """
    for name in (options.name, *options.aliases):
        known = _tasks.get(name)
        if known is not None and _differ(known, options):
            raise ValueError(
                f"Two tasks have the name {name!r}: {_two(known, options)}. "
                + (
                    "Give one of them another name=."
                    if options.adapter is None
                    else "Rename one of them."
                )
            )
    wanted = {schedule.name for schedule in options.schedule}
    for rival in _tasks.values() if wanted else ():
        for schedule in rival.schedule:
            if schedule.name in wanted and _differ(rival, options):
                raise ValueError(
                    f"Two tasks declare a schedule named {schedule.name!r}: "
                    f"{_two(rival, options)}. Give one of them another name=."
                )
    for name in (options.name, *options.aliases):
        _tasks[name] = options
    if user_code.in_setup():
        known_from_setup.add(module_of(options))


def _differ(known: TaskOptions, options: TaskOptions) -> bool:
    """Whether these are two functions, and not one whose module was loaded again."""
    if known.func is options.func:
        return False
    if _identity(known) != _identity(options):
        return True
    # Lambdas, and functions that another function returns, have one name for several of them.
    one, other = known.place, options.place
    if one.module and other.module and one.module != other.module:
        return True
    return one.once is not None and one.once is other.once


def _identity(options: TaskOptions) -> str:
    func = options.func
    # A callable object, such as a partial, has no name of its own.
    name = getattr(func, "__qualname__", type(func).__qualname__)
    return f"{func.__module__}.{name}"


def _two(known: TaskOptions, options: TaskOptions) -> str:
    """Name two functions, with their lines if they have the same name."""
    one, other = _identity(known), _identity(options)
    if one != other:
        return f"{one} and {other}"
    text = f"{one}, defined twice"
    places = [at.place for at in (known, options) if at.place.module]
    if len({place.module for place in places}) > 1:
        text += ", in " + " and ".join(f"{at.module}:{at.line}" for at in places)
    elif places:
        text += f", in lines {places[0].line} and {places[-1].line}"
    if "<locals>" in one:
        text += " (functools.wraps lets a decorator keep the names of functions)"
    return text


# Tasks by name


def resolve(task: Any) -> TaskOptions:
    """Return the options of a task, or of the registered name of one.

    Raises UnknownTask for a name that is not registered, TypeError for anything else.
    """
    options = _named(task) if isinstance(task, str) else getattr(task, "options", None)
    if not isinstance(options, TaskOptions):
        if hasattr(task, "using") and hasattr(task, "spec"):
            raise TypeError(
                f"{task!r} is not a task. Pass the task itself, and its options as keyword "
                "arguments."
            )
        raise TypeError(
            f"{task!r} is not a task. Decorate the function with @task and pass it, or pass its "
            "registered name."
        )
    return options


def name_of(task: Any) -> str:
    """Return the name of a task, for a row that stores none of its options.

    Raises what resolve() raises, and TypeError if using() has changed a task of Django's.
    """
    options = resolve(task)
    known = _tasks.get(options.name, options)
    for name in ("queue", "priority", "max_attempts", "dedup"):
        if options.adapter and getattr(options, name) != getattr(known, name):
            raise TypeError(
                f"using() has changed the {name} of {options.name!r}. Pass the task itself, and "
                f"{name}= as a keyword argument."
            )
    return options.name


def _named(name: str) -> TaskOptions:
    try:
        return get(name)
    except UnknownTask:
        # A web process imports only the modules that its code uses.
        autodiscover()
    try:
        return get(name)
    except UnknownTask:
        raise UnknownTask(name, _closest(name)) from None


def _closest(name: str) -> str | None:
    """Return the task whose name is most like this one, if any is."""
    # The functions' own names decide first, since many tasks have similar modules.
    lasts: dict[str, list[str]] = {}
    for known in names():
        lasts.setdefault(known.rpartition(".")[2], []).append(known)
    for last in get_close_matches(name.rpartition(".")[2], lasts, n=1):
        return get_close_matches(name, lasts[last], n=1, cutoff=0)[0]
    return None


def get(name: str) -> TaskOptions:
    """Return the task of this name or alias; raises UnknownTask."""
    try:
        return _tasks[name]
    except KeyError:
        raise UnknownTask(name) from None


def find(name: str) -> TaskOptions | None:
    """Return the task that a job's row names; None if this process can't import it."""
    if name not in _tasks:
        # A module of the project may raise anything here.
        with contextlib.suppress(Exception):
            autodiscover()
    return _tasks.get(name)


def names() -> list[str]:
    """Return the names of all registered tasks, without aliases, in order."""
    return sorted({options.name for options in _tasks.values()})


def all_names() -> list[str]:
    """Return the names of all registered tasks, and their aliases."""
    return sorted(_tasks)


def declared() -> dict[str, tuple[TaskOptions, Recurrence]]:
    """Return the schedules that tasks declare, by name, each with its task."""
    return {
        one.name: (options, one)
        for options in map(get, names())
        for one in options.schedule
    }


def load() -> list[str]:
    """Import all tasks there are, for a worker, and return their names.

    Raises ImproperlyConfigured if there is none, and whatever an import raises.
    """
    autodiscover()
    if not _tasks:
        raise ImproperlyConfigured(
            "No tasks were found. Workers look for functions with @task in the 'tasks' module "
            "of each app in INSTALLED_APPS, and in the modules that LEASEQUEUE['TASK_MODULES'] "
            "lists."
        )
    return names()


def retention(name: str, queue: str) -> Rules:
    """Return how long finished jobs of a task are kept in a queue, by status.

    For a name that is not registered any more, the queue's rules hold.
    """
    task = _tasks.get(name)
    return conf.retention(queue) | (task.retention if task else {})


def redaction(name: str) -> Redaction | None:
    """Return what people may see of the jobs of a task; None if all.

    A name that is not registered any more has no rule. If the project's tasks can't be
    imported, so that the rule is unknown, people may see nothing.
    """
    task = _known_anywhere(name)
    return task.redaction if isinstance(task, TaskOptions) else task


def redaction_of_known(name: str) -> Redaction | None:
    """Return the same in a worker, which has imported all tasks."""
    task = _tasks.get(name)
    return task.redaction if task else None


def redacting() -> list[str]:
    """Return the names and aliases of all tasks that hide something, in order."""
    with contextlib.suppress(Exception):
        autodiscover()
    return sorted(name for name, task in _tasks.items() if task.redact is not None)


def signature(name: str) -> inspect.Signature | None:
    """Return the parameters of a task, None if it can't be found."""
    task = _known_anywhere(name)
    return task.signature if isinstance(task, TaskOptions) else None


def _known_anywhere(name: str) -> TaskOptions | Redaction | None:
    if name not in _tasks:
        # A web process imports only the modules that its code uses.
        try:
            autodiscover()
        except Exception:
            return _tasks.get(name, CLOSED)
    return _tasks.get(name)


# The modules that define tasks


def autodiscover() -> None:
    """Import every module in which tasks may be: see task_modules().

    An app need not have a `tasks` module; an error inside one is raised as it is.
    """
    for name in app_modules():
        import_tasks(name)
    for name in conf.task_modules:
        import_tasks(name)


def app_modules() -> list[str]:
    """Return the `tasks` modules and packages that exist in installed apps.

    Without this package's own, which defines no tasks.
    """
    return [
        f"{app.name}.tasks"
        for app in apps.get_app_configs()
        if app.label != "leasequeue" and module_has_submodule(app.module, "tasks")
    ]


def task_modules() -> list[str]:
    """Return the modules and packages in which workers look for tasks."""
    return [
        *(f"{app.name}.tasks" for app in apps.get_app_configs()),
        *conf.task_modules,
    ]


def import_tasks(name: str) -> None:
    """Import a module, and all modules in it if it is a package."""
    modules = [_imported(name)]
    path = getattr(modules[0], "__path__", ())
    for found in pkgutil.walk_packages(path, f"{name}."):
        modules.append(_imported(found.name))
    for adopt in module_hooks:
        for module in modules:
            adopt(module)


def _imported(name: str) -> ModuleType:
    with without_exit(name):
        return importlib.import_module(name)


def check_discoverable(options: TaskOptions) -> None:
    """Raise UndiscoverableTask if workers don't import the module that defines the task."""
    module = module_of(options)
    if not is_discoverable(module):
        raise UndiscoverableTask(options.name, module)


def module_of(options: TaskOptions) -> str:
    """Return the module that has to be imported for the task to be registered."""
    return options.module or options.place.module or options.func.__module__


def is_discoverable(module: str) -> bool:
    """Whether workers of this project import a module of that name."""
    return f"{module}.".startswith(_prefixes()) or module in known_from_setup


# The installed apps, the setting, and the prefixes that follow from both.
_found: tuple[dict[str, Any], tuple[str, ...], tuple[str, ...]] | None = None


def _prefixes() -> tuple[str, ...]:
    """Return task_modules(), each with a dot at its end; cached until apps or settings change."""
    global _found
    # Django makes a new dict when other apps are installed, as in a test.
    installed, listed, found = apps.app_configs, conf.task_modules, _found
    if found is None or found[0] is not installed or found[1] != listed:
        prefixes = tuple(f"{module}." for module in task_modules())
        found = _found = (installed, listed, prefixes)
    return found[2]
