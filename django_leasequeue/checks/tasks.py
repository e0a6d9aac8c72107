"""Check the tasks: that they can be imported and run, and that options do what they seem to.

Each check but `check_tasks` looks at one task after the other; see `of_each_task`.
"""

import contextlib
import re
from collections.abc import Callable, Iterator
from string import Formatter
from typing import Any

from django.core.checks import CheckMessage, register
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router
from django.urls import get_resolver
from django.utils import translation

from django_leasequeue import hooks
from django_leasequeue.checks import failed_import, new_message, told
from django_leasequeue.concurrency import of_queue
from django_leasequeue.conf import conf
from django_leasequeue.dedup import as_dedup
from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules import firing
from django_leasequeue.schedules.warnings import schedule_warnings
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions

# Modules of tests, as Django's and pytest's conventions name them.
_TESTS = re.compile(r"(^|\.)(tests?|test_\w+|\w+_tests?|conftest)(\.|$)")


def modules() -> list[str]:
    """Return the modules in which tasks may be; those of the settings too, if these are valid."""
    try:
        return [*registry.app_modules(), *conf.task_modules]
    except ImproperlyConfigured:
        return registry.app_modules()  # check_settings tells what is wrong


def of_each_task(
    problems: Callable[[TaskOptions], Iterator[CheckMessage]],
) -> Callable[..., list[CheckMessage]]:
    """Make a check that tells what is wrong with each task, in the order of their names.

    A module that can't be imported or a setting that is wrong hides only the tasks that need it;
    in a package of tasks, also those of the modules that come later.
    """

    def check(**kwargs: Any) -> list[CheckMessage]:
        for module in modules():
            with contextlib.suppress(Exception):  # check_tasks tells it
                registry.import_tasks(module)
        found: list[CheckMessage] = []
        for name in registry.names():
            with contextlib.suppress(ImproperlyConfigured):  # check_settings tells it
                found.extend(problems(registry.get(name)))
        return found

    return check


@register("leasequeue")
def check_tasks(**kwargs: Any) -> list[CheckMessage]:
    """Modules of tasks that can't be imported, two tasks of one name included."""
    return [message for name in modules() for message in _import_problems(name)]


def _import_problems(module: str) -> Iterator[CheckMessage]:
    try:
        registry.import_tasks(module)
    except Exception as error:
        yield failed_import(
            "E201",
            f"Importing {module!r} raised {told(error)}",
            "Workers can't start unless this module imports. See the traceback with 'manage.py "
            f'shell --command "import {module}"\'.',
            error,
        )


@register("leasequeue")
@of_each_task
def check_atomic_tasks(task: TaskOptions) -> Iterator[CheckMessage]:
    """Atomic tasks that may keep SQLite's one write lock for longer than a lease lasts."""
    if connections[router.db_for_write(Job)].vendor != "sqlite":
        return
    most = conf.lease(task.queue) - conf.safety_buffer(task.queue)
    timeout = task.timeout_in(task.queue)
    if not task.atomic or (timeout is not None and timeout < most):
        return
    has = "no timeout" if timeout is None else f"a timeout of {timeout:g} s"
    yield new_message(
        "E202",
        f"The atomic task {task.name!r} has {has}. On SQLite no lease can be renewed while it "
        "runs, because it holds the only write lock.",
        f"Give it a timeout below {most:g} seconds, which is LEASE - SAFETY_BUFFER of its "
        "queue, or a queue with a longer LEASE.",
    )


@register("leasequeue")
@of_each_task
def check_limits(task: TaskOptions) -> Iterator[CheckMessage]:
    """Tasks whose own concurrency keys exempt them from the limits of their queues."""
    limit = conf.concurrency(task.queue)
    keys = [one.key for one in task.concurrency_keys]
    if not keys or limit is None:
        return
    shared = of_queue(task.queue, limit).key
    if shared not in keys:
        yield new_message(
            "W206",
            f"The task {task.name!r} has the concurrency key {keys[0]!r}, so the "
            f"limit of its queue {task.queue!r}, CONCURRENCY {limit}, does not count its "
            "jobs.",
            f"Drop the task's key, or list the queue's too: Concurrency({shared!r}, {limit}).",
        )


@register("leasequeue")
@of_each_task
def check_dedup(task: TaskOptions) -> Iterator[CheckMessage]:
    """Tasks whose dedup id is one text for all jobs, and reads like a format."""
    wanted = None if callable(task.dedup) else as_dedup(task.dedup)
    if wanted is None:
        return
    try:
        named = [name for _, name, _, _ in Formatter().parse(wanted.id) if name]
    except ValueError:
        return  # braces, but no format
    arguments = [name for name in named if name in task.signature.parameters]
    if arguments:
        yield new_message(
            "W207",
            f"The dedup id {wanted.id!r} of {task.name!r} is taken literally: "
            f"{', '.join(arguments)} in braces is not filled in, so all its jobs get the same "
            "id.",
            "Make it a function of the task's arguments, such as dedup=lambda "
            f'{arguments[0]}: f"...:{{{arguments[0]}}}", or give each dispatch its own: '
            'using(dedup=f"...").dispatch(...).',
        )


@register("leasequeue")
@of_each_task
def check_schedules(task: TaskOptions) -> Iterator[CheckMessage]:
    """Schedules of tasks that could make no job."""
    for rule in task.schedule:
        schedule = Schedule(name=rule.name, **rule.columns(task.name))
        try:
            firing.check(schedule)
        except Exception as error:
            yield new_message(
                "E205",
                f"The schedule {schedule.name!r} of the task {schedule.task!r} can't create a "
                f"job: {told(error)}",
                "Fix the arguments of cron(...) or every(...).",
            )


@register("leasequeue")
@of_each_task
def check_cron_lines(task: TaskOptions) -> Iterator[CheckMessage]:
    """Cron lines that are valid, but probably fire at other times than intended."""
    for rule in task.schedule:
        with translation.override(None):
            warnings = schedule_warnings(rule.kind, rule.text)
        for warning in warnings:
            yield new_message(
                "W210",
                f"The cron line {rule.text!r} of the schedule {rule.name!r} is probably a "
                "mistake.",
                warning,
            )


@register("leasequeue")
def check_places(**kwargs: Any) -> list[CheckMessage]:
    """Tasks that web processes have and workers don't, as those of a module of views."""
    with contextlib.suppress(Exception):  # Django's own checks tell it
        get_resolver().url_patterns  # noqa: B018, which imports them
    return of_each_task(_place_problems)()


def _place_problems(task: TaskOptions) -> Iterator[CheckMessage]:
    module = registry.module_of(task)
    if _TESTS.search(module) or registry.is_discoverable(module):
        return
    yield new_message(
        "W209",
        f"The task {task.name!r} can't be dispatched: workers do not import {module!r}.",
        "Move it to the 'tasks' module of an installed app, or add the module to "
        "LEASEQUEUE['TASK_MODULES'].",
    )


@register("leasequeue")
def check_hooks(**kwargs: Any) -> list[CheckMessage]:
    """Callbacks of tasks and middleware that can't be imported or called."""
    found = of_each_task(_callback_problems)()
    with contextlib.suppress(ImproperlyConfigured):  # check_settings tells it
        for path in conf.middleware:
            found.extend(_middleware_problems(path))
    return found


def _callback_problems(task: TaskOptions) -> Iterator[CheckMessage]:
    for option in hooks.CALLBACKS:
        path = getattr(task, option)
        if not isinstance(path, str):
            continue  # looked at when the task was made
        what = f"{option} of the task {task.name!r}"
        try:
            hooks.check_callback(what, hooks.load(path))
        except Exception as error:
            yield failed_import(
                "E203",
                f"The {what}, {path!r}, can't be called: {told(error)}",
                "Use the dotted path of a function that takes one argument.",
                error,
            )


def _middleware_problems(path: str) -> Iterator[CheckMessage]:
    try:
        hooks.load(path)
    except Exception as error:
        yield failed_import(
            "E204",
            f"The middleware {path!r} can't be called: {told(error)}",
            "Workers can't start until this entry of LEASEQUEUE['MIDDLEWARE'] is fixed.",
            error,
        )
