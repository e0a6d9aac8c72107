"""Parse the options of all commands: their base class, argparse actions and argparse types."""

import sys
from argparse import Action, ArgumentError, ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar

from django.core.management.base import BaseCommand, CommandError
from django.db import connections, router

from django_leasequeue import parsing
from django_leasequeue.models import Job
from django_leasequeue.validation import check_flag, check_queue

T = TypeVar("T")


class StrictCommand(BaseCommand):
    """A command that never ignores a repeated option, or misreads a keyword of call_command()."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        make_strict(parser)

    def execute(self, *args: Any, **options: Any) -> Any:
        """Check the keywords of call_command(), which bypass the parser, and run the command."""
        options.pop(_GIVEN, None)
        if parser := options.pop("parser", None):
            for name, value in options.items():
                default = parser.get_default(name)
                if isinstance(default, list) and isinstance(value, str):
                    options[name] = [value]
                elif default is False:
                    try:
                        check_flag(name, value)
                    except TypeError as error:
                        raise CommandError(str(error), returncode=2) from None
        return super().execute(*args, **options)


def make_strict(parser: ArgumentParser) -> None:
    """Make StoreOnce the default action of a parser or subparser. Call it before adding options."""
    parser.register("action", None, StoreOnce)
    parser.set_defaults(parser=parser)


# --- Repeated options

# The attribute of the namespace that lists the options parsed so far.
_GIVEN = "given_options"


class StoreOnce(Action):
    """Store an option's value, and refuse a different second one. argparse would keep the last."""

    def __call__(
        self,
        parser: ArgumentParser,
        namespace: Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        given = vars(namespace).setdefault(_GIVEN, set())
        if self.option_strings and self.dest in given:
            values = self.combine(getattr(namespace, self.dest), values)
        given.add(self.dest)
        setattr(namespace, self.dest, values)

    def combine(self, first: Any, second: Any) -> Any:
        """Return the value of an option that is given twice."""
        if first != second:
            raise ArgumentError(
                self, f"given twice, as {str(first)!r} and {str(second)!r}; keep one."
            )
        return first


class JoinWithCommas(StoreOnce):
    """Store a comma-separated list, to which each repetition of the option adds."""

    def combine(self, first: str, second: str) -> str:
        return first if first == second else f"{first},{second}"


class LastWins(StoreOnce):
    """Store a worker's number, which a wrapper script's caller may override by repeating it."""

    def combine(self, first: Any, second: Any) -> Any:
        if first != second:
            sys.stderr.write(
                f"{self.option_strings[0]} is given twice. Using {second}, not {first}.\n"
            )
        return second


# --- The database


def add_database(parser: ArgumentParser) -> None:
    """Add the option --database; see database_of()."""
    parser.add_argument(
        "--database",
        choices=tuple(connections),
        help="The alias of the database that holds the jobs.",
    )


def database_of(arguments: dict[str, Any]) -> str:
    """Return the alias given as --database, or else the one that the routers choose."""
    return arguments["database"] or router.db_for_write(Job)


# --- Types


def _argument_type(parse: Callable[[str], T]) -> Callable[[str], T]:
    """Make argparse show the message of a parser's ValueError instead of its own."""

    @wraps(parse)
    def convert(text: str) -> T:
        try:
            return parse(text)
        except ValueError as error:
            raise ArgumentTypeError(str(error)) from None

    return convert


a_span = _argument_type(parsing.parse_duration)
an_instant = _argument_type(parsing.parse_time)
a_json = _argument_type(parsing.parse_json)


def a_text(text: str) -> str:
    """Return a text that can be sent to a database."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ArgumentTypeError(f"{text!r} is not valid UTF-8.") from None
    return text


def a_name(text: str) -> str:
    """Return a text that is not empty, as it would be from an unset shell variable."""
    if not text:
        raise ArgumentTypeError("must not be empty.")
    return a_text(text)


@_argument_type
def a_queue(text: str) -> str:
    """Return the name of one queue."""
    if "," in text or text == "*":
        raise ValueError(
            f"takes the name of one queue, not {text!r}. Only runjobs accepts '*' and commas."
        )
    return check_queue(a_name(text))


def a_limit(text: str) -> int:
    """Return the value of a --limit, which every database must be able to count to."""
    if not (text.isdecimal() and 1 <= int(text) <= 10**9):
        raise ArgumentTypeError("must be at least 1 and at most 1,000,000,000")
    return int(text)
