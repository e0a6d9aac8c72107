"""Tests for repeated options, empty values and keywords in all management commands."""

import argparse

import pytest
from django.apps import apps
from django.core.management import (
    CommandError,
    call_command,
    find_commands,
    load_command_class,
)
from hypothesis import given, settings
from hypothesis import strategies as st

from django_leasequeue.management.arguments import SingleValueAction
from django_leasequeue.management.commands.runjobs import build_worker_options

COMMANDS = find_commands(f"{apps.get_app_config('leasequeue').path}/management")


def get_parser(command):
    return load_command_class("django_leasequeue", command).create_parser("", command)


def options_with_values(parser):
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for subparser in action.choices.values():
                yield from options_with_values(subparser)
        elif action.option_strings and action.nargs != 0:
            yield action


@pytest.mark.parametrize("command", sorted({*COMMANDS} - {"shell"}))
def test_no_option_silently_keeps_only_its_last_value(command):
    last_value_wins = {
        action.dest
        for action in options_with_values(get_parser(command))
        if not isinstance(action, SingleValueAction | argparse._AppendAction)
    }
    assert last_value_wins == {
        "verbosity",
        "settings",
        "pythonpath",
    }  # Django's options


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("jobs delete --stat failed", "could match --status, --state"),
        ("jobs cancel --task a --task b", "--task: takes one value"),
        ("jobs delete --limit 9 --limit 5", "--limit: takes one value"),
        ("jobs schedules --args [1] --args [2]", "--args: takes one value"),
        ("prunejobs --queue a --queue b", "--queue: takes one value"),
        ("runjobs --job 1 --job 2", "--job: takes one value"),
        ("checkjobs --queue a,b", "one queue, not 'a,b'"),
        ("jobs list --queue *", r"one queue, not '\*'"),
        ("jobs cancel --queue=", "--queue: must not be empty"),
        ("jobs cancel --task=", "--task: must not be empty"),
        ("jobs cancel --group=", "--group: must not be empty"),
        ("checkjobs --host=", "--host: must not be empty"),
        ("prunejobs --queue=", "--queue: must not be empty"),
        ('jobs change 1 --kwargs {"a":1,"a":2}', '"a" is repeated, with 1 and 2'),
        ("jobs change 1 --run-at 2049-12-24T18.30", "could mean 18:30"),
        ("jobs schedules put s --starts 2049-12-24T18.30", "could mean 18:30"),
    ],
)
def test_usage_errors(command, message):
    with pytest.raises(CommandError, match=message):
        call_command(*command.split())


@pytest.mark.parametrize(
    ("command", "name", "values", "expected"),
    [
        ("runjobs", "job", "2 2", 2),
        ("runjobs", "threads", "4 8", 8),
        ("runjobs", "queues", "a b", "a,b"),
    ],
)
def test_repeated_option(command, name, values, expected, capsys):
    """A script such as `runjobs --threads=4 "$@"` lets its caller override an option."""
    command, *argv = [*command.split(), *(f"--{name}={v}" for v in values.split())]
    assert expected in vars(get_parser(command).parse_args(argv)).values()
    assert not capsys.readouterr().err


@settings(derandomize=True, database=None, max_examples=40)
@given(
    st.lists(st.text("abé-: ", max_size=3), min_size=1, max_size=5),
    st.lists(st.booleans(), min_size=5, max_size=5),
)
def test_comma_separated_and_repeated_queue_options_are_equivalent(texts, repeats):
    names = [f"q{text}{number}" for number, text in enumerate(texts)]

    def selection(flag):
        argv = [f"{flag}={names[0]}"]
        for name, repeat in zip(names[1:], repeats, strict=False):
            argv += [f"{flag}={name}" if repeat else f"{argv.pop()}, {name}"]
        return build_worker_options(
            vars(get_parser("runjobs").parse_args(argv))
        ).selection

    assert selection("--queues").queues == tuple(names)
    assert selection("--exclude").exclude == set(names)


def test_queues_may_be_a_list_in_call_command():
    arguments = vars(get_parser("runjobs").parse_args([])) | {"queues": ["a", "b"]}
    assert build_worker_options(arguments).selection.queues == ("a", "b")


@pytest.mark.parametrize(
    ("command", "keyword"),
    [("jobs delete 1", "yes"), ("prunejobs", "dry_run"), ("runjobs", "drain")],
)
def test_call_command_rejects_a_string_for_a_flag(command, keyword):
    with pytest.raises(CommandError, match=f"{keyword} must be True or False"):
        call_command(*command.split(), **{keyword: "False"})
