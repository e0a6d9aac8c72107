"""System checks. Each message has an id and a hint; see docs/reference/checks.md.

This module checks the LEASEQUEUE setting and the management commands, and has the
helpers that all checks use to build messages. `manage.py check --tag leasequeue` runs
only the checks that don't query a database. worker_startup.py selects those that a
worker runs before it starts.
"""

import contextlib
import sys
from collections.abc import Callable
from difflib import get_close_matches
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core import mail
from django.core.checks import CheckMessage, Error, Warning
from django.core.exceptions import ImproperlyConfigured, ObjectDoesNotExist
from django.core.management import find_commands, get_commands, load_command_class
from django.db import Error as DatabaseError
from django.db.models import Model

from django_leasequeue.conf import conf
from django_leasequeue.conf.settings import SETTINGS
from django_leasequeue.db.errors import iter_chained_errors
from django_leasequeue.models import Job
from django_leasequeue.tasks.tracebacks import safe_str
from django_leasequeue.utils import storable_text

type Check = Callable[..., list[CheckMessage]]
CHECKS: list[Check] = []


class BlockingWarning(Warning):
    """A warning that stops a worker. Unlike an error, it lets `migrate` and other commands run."""


def register(check: Check) -> Check:
    """Add a check to those that apps.py imports and runs under the tag "leasequeue"."""
    CHECKS.append(check)
    return check


@register
def check_settings(**kwargs: Any) -> list[CheckMessage]:
    """Check the LEASEQUEUE setting, and report a misspelling of its name."""
    messages = [
        make_check_message(problem.id, problem.message, problem.hint)
        for problem in conf.get_errors()
    ]
    if not hasattr(settings, "LEASEQUEUE"):
        names = filter(str.isupper, dir(settings))
        for name in get_close_matches("LEASEQUEUE", names, cutoff=0.8):
            # A similar name, such as RELEASE_QUEUE, may be the project's own setting.
            value = getattr(settings, name)
            if isinstance(value, dict | frozendict) and value.keys() & {
                *SETTINGS,
                "QUEUES",
            }:
                message = f"The setting {name} is ignored, and LEASEQUEUE is not set."
                hint = "Rename it to LEASEQUEUE."
                messages.append(make_check_message("E012", message, hint))
    return messages


@register
def check_immediate_setting(**kwargs: Any) -> list[CheckMessage]:
    """Warn if IMMEDIATE, which runs jobs inside the request, is on while DEBUG is False."""
    # check_settings() reports invalid settings.
    with contextlib.suppress(ImproperlyConfigured):
        # Test runners turn DEBUG off. They also create mail.outbox.
        is_eager_test = conf.immediate == "eager" and hasattr(mail, "outbox")
        if conf.immediate and not settings.DEBUG and not is_eager_test:
            return [
                make_check_message(
                    "W011",
                    f"LEASEQUEUE['IMMEDIATE'] is {conf.immediate!r} while DEBUG is False: a "
                    "request waits for each job that it dispatches.",
                    "True is meant for development, and 'eager' for tests. In production, "
                    "remove the setting and run 'manage.py runjobs'.",
                )
            ]
    return []


@register
def check_overridden_commands(**kwargs: Any) -> list[CheckMessage]:
    """Report management commands of this app that another app's command replaces."""
    app = apps.get_app_config(Job._meta.app_label)
    app_by_command = get_commands()
    return [
        make_check_message(
            # Another runjobs, such as that of django-extensions, succeeds without a worker.
            "E301" if name == "runjobs" else "W307",
            f"'manage.py {name}' runs the command of {app_by_command[name]}, "
            f"not that of {app.name}.",
            f"Put {app.name!r} above {app_by_command[name]!r} in INSTALLED_APPS. If you "
            "run the queue's command under another name, silence this check.",
        )
        for name in find_commands(f"{app.path}/management")
        # The queue doesn't need its `shell`, which only changes the order of imports.
        if name != "shell"
        and app_by_command.get(name, app.name) != app.name
        and not _extends_command(name, app_by_command[name], app.name)
    ]


def _extends_command(name: str, app_name: str, base_app_name: str) -> bool:
    """Return whether one app's command is a subclass of the other app's."""
    base = type(load_command_class(base_app_name, name))
    try:
        return isinstance(load_command_class(app_name, name), base)
    except Exception:
        return False


# --- Helpers for all checks


def make_check_message(
    id: str, message: str, hint: str | None, *, stops_worker: bool = False
) -> CheckMessage:
    """Return an Error if the id starts with "E", otherwise a Warning or a BlockingWarning."""
    message_class: Callable[..., CheckMessage] = Warning
    if id.startswith("E"):
        message_class = Error
    elif stops_worker:
        message_class = BlockingWarning
    return message_class(message, hint=hint, id=f"leasequeue.{id}")


def make_import_error_message(
    id: str, message: str, hint: str, error: Exception
) -> CheckMessage:
    """Return the check message for a module whose import raised `error`.

    A module that queries the database on import can fail because a migration hasn't run
    yet. A check error would then prevent that very migration from running. Database
    errors are therefore only a warning during `migrate`, `makemigrations` and similarly
    named commands, such as that of django-tenants.
    """
    causes = iter_chained_errors(error)
    if not any(isinstance(one, DatabaseError | ObjectDoesNotExist) for one in causes):
        return make_check_message(id, message, hint)
    if any("migrat" in command for command in sys.argv[1:2]):
        return make_check_message(
            "W208",
            message,
            "The module queries the database on import. Running migrations may fix the error, "
            "but it is better to move the query into a function.",
        )
    migrate_hint = (
        "If a table, column or row is missing, run 'manage.py migrate' first."
    )
    return make_check_message(id, message, f"{hint} {migrate_hint}")


def get_concrete_models() -> list[type[Model]]:
    """Return those models of this app that have a table."""
    app = apps.get_app_config(Job._meta.app_label)
    return [model for model in app.get_models() if not model._meta.proxy]


def describe_error(error: Exception) -> str:
    """Return "ExceptionClass: message", truncated and sanitized for display."""
    text = storable_text.make_storable_text(safe_str(error), 1_000)
    return f"{type(error).__name__}: {text}"
