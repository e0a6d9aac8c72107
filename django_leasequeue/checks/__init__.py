"""System checks: each wrong value has an id, a sentence and a hint. See docs/checks.md.

Here are those of the setting LEASEQUEUE and of the commands, and how all make their messages.
`manage.py check --tag leasequeue` runs those alone that ask no database.
"""

import contextlib
import sys
from collections.abc import Callable
from difflib import get_close_matches
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning, register
from django.core.exceptions import ImproperlyConfigured, ObjectDoesNotExist
from django.core.management import find_commands, get_commands
from django.db import Error as DatabaseError

from django_leasequeue import storable_text
from django_leasequeue.conf import conf
from django_leasequeue.models import Job
from django_leasequeue.tasks.errors import message_of


@register("leasequeue")
def check_settings(**kwargs: Any) -> list[CheckMessage]:
    """Return what is wrong with LEASEQUEUE, its own name included."""
    wrong = [
        new_message(problem.id, problem.message, problem.hint)
        for problem in conf.problems()
    ]
    if not hasattr(settings, "LEASEQUEUE"):
        names = filter(str.isupper, dir(settings))
        for name in get_close_matches("LEASEQUEUE", names, n=1, cutoff=0.8):
            message = f"The setting {name} is ignored, and LEASEQUEUE is not set."
            hint = "If it is meant for the queue, rename it to LEASEQUEUE."
            wrong.append(new_message("W012", message, hint))
    return wrong


@register("leasequeue")
def check_immediate(**kwargs: Any) -> list[CheckMessage]:
    """Return a warning if IMMEDIATE, which runs jobs in the request, is on outside of DEBUG."""
    with contextlib.suppress(ImproperlyConfigured):  # check_settings tells it
        if conf.immediate and not settings.DEBUG:
            message = "LEASEQUEUE['IMMEDIATE'] is True while DEBUG is False: a request waits for "
            return [
                new_message(
                    "W011",
                    f"{message}each job that it dispatches.",
                    "IMMEDIATE is meant for development. Remove it and run 'manage.py runjobs'.",
                )
            ]
    return []


@register("leasequeue")
def check_commands(**kwargs: Any) -> list[CheckMessage]:
    """Return commands of this app in whose place those of another app are run."""
    app = apps.get_app_config(Job._meta.app_label)
    app_of = get_commands()
    return [
        new_message(
            "W301",
            f"'manage.py {name}' runs the command of {app_of[name]}, not that of {app.name}.",
            f"Put {app.name!r} above {app_of[name]!r} in INSTALLED_APPS.",
        )
        for name in find_commands(f"{app.path}/management")
        if app_of.get(name, app.name) != app.name
    ]


# --- How a check says what it found


def new_message(id: str, message: str, hint: str | None) -> CheckMessage:
    """Return an error or a warning, as the first letter of its id says."""
    kind: Callable[..., CheckMessage] = Error if id.startswith("E") else Warning
    return kind(message, hint=hint, id=f"leasequeue.{id}")


def failed_import(id: str, message: str, hint: str, error: Exception) -> CheckMessage:
    """Return the message about a module that can't be imported, which raised `error`.

    A module that asks the database at its import may miss a table, column or row that is yet to
    be made. So for the commands that make them it is a warning, not an error: for `migrate`,
    `makemigrations` and others of such a name, as django-tenants has one.
    """
    if not _is_of_database(error):
        return new_message(id, message, hint)
    if any("migrat" in command for command in sys.argv[1:2]):
        return new_message(
            "W208",
            message,
            "The module queries the database on import. Running migrations may fix the error, "
            "but it is better to move the query into a function.",
        )
    more = "If a table, column or row is missing, run 'manage.py migrate' first."
    return new_message(id, message, f"{hint} {more}")


def _is_of_database(error: BaseException | None) -> bool:
    kinds = (DatabaseError, ObjectDoesNotExist)
    while error is not None and not isinstance(error, kinds):
        error = error.__cause__ or error.__context__
    return error is not None


def told(error: Exception) -> str:
    """Return the class and the message of an exception."""
    text = storable_text.clean_text(message_of(error), 1_000)
    return f"{type(error).__name__}: {text}"
