"""Tests that the reference pages in docs/ list exactly what the code provides."""

import argparse
import importlib
import pkgutil
import re
from dataclasses import MISSING, fields

import pytest
from django.core.management import load_command_class
from django.dispatch import Signal

import django_leasequeue.management.commands as commands
from django_leasequeue import backoff, conf, signals
from django_leasequeue.clock import INHERIT
from django_leasequeue.conf.settings import PER_QUEUE_KEYS, SETTINGS, parse_retention
from django_leasequeue.models import Job
from django_leasequeue.tasks.job_spec import JobSpec
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.context import JobContext
from tests.support import documents
from tests.support.processes import ROOT

DJANGO_OPTIONS = {"help", "version", "verbosity", "settings", "pythonpath", "traceback"}
DJANGO_OPTIONS |= {"no_color", "force_color", "skip_checks"}
# JobContext attributes that are internal to the worker, and therefore undocumented.
WORKER_ONLY_ATTRIBUTES = {
    "on_interrupt",
    "was_interrupted",
    "close_interruptible_block",
    "lost_database",
    "lose",
    "end",
    "has_ended",
    "suspension",
    "is_settled",
    "committed",
    "told_why",
    "connection",
    "cancel",
    "limit",
    "on_progress",
    "step_store",
    "database",
}
COMMAND_NAMES = [module.name for module in pkgutil.iter_modules(commands.__path__)]


def page(name):
    return (ROOT / f"docs/{name}.md").read_text()


def section(text, title):
    """Return the text of the level-2 section whose heading starts with `title`."""
    return re.split(r"^## ", text.partition(f"\n## {title}")[2], flags=re.M)[0]


def strip_backticks(cell):
    return cell.replace("`", "")


def first_column_names(rows):
    """Return the names in the first column of a table, without function arguments."""
    return [name for row in rows for name in re.findall(r"`(\w+)", row[0])]


def test_settings_are_documented():
    per_queue, others = (
        documents.table("key", section(page("settings"), title))
        for title in ("Per queue", "For the whole project")
    )
    assert set(first_column_names(per_queue)) == set(PER_QUEUE_KEYS)
    rows = per_queue + others
    assert first_column_names(rows) == [*SETTINGS, "QUEUES"]
    for key, default, _ in rows[:-1]:
        actual = SETTINGS[strip_backticks(key)].default
        text = strip_backticks(default)
        if text.startswith("Exponential"):
            assert eval(text, vars(backoff)) == actual
        elif strip_backticks(key) == "RETENTION":
            assert parse_retention(key, eval(text)) == actual
        else:
            assert eval(text) == (list(actual) if actual == () else actual), key


def test_settings_example_is_valid(settings):
    [block] = documents.blocks("python", page("settings"))
    namespace = {}
    exec(block, namespace)
    settings.LEASEQUEUE = namespace["LEASEQUEUE"]
    assert conf.conf.get_errors() == []
    assert (conf.conf.threads, conf.conf.concurrency("video")) == (8, 2)


def test_task_options_are_documented():
    options = {field.name: field for field in fields(TaskOptions)}
    for name in (
        "func",
        "module",
        "definition_site",
        "framework_adapter",
        "sender",
        "uses_default_timeout",
    ):
        del options[name]
    rows = documents.table("option | default", section(page("options"), "Of a task"))
    assert sorted(first_column_names(rows)) == sorted(options)
    for row in rows:
        for name in first_column_names([row]):
            if (default := options[name].default) is not MISSING:
                assert (
                    eval(strip_backticks(row[1]), {"inherited": INHERIT}) == default
                ), name


def test_dispatch_options_are_documented():
    text = section(page("options"), "Of a dispatch")
    expected = set(JobSpec._fields) - {"task", "args", "kwargs"}
    assert set(first_column_names(documents.table("option", text))) == expected
    assert {"args", "kwargs", "database"} <= set(re.findall(r"`(\w+)`", text))


def test_job_fields_are_documented():
    cells = re.findall(r"^\| (`.+?`) \|", page("fields"), re.M)
    listed = strip_backticks(", ".join(cells)).split(", ")
    assert sorted(listed) == sorted(field.name for field in Job._meta.fields)


def test_context_attributes_are_documented():
    expected = {name for name in vars(JobContext) if not name.startswith("_")}
    expected |= {"task"}  # An instance attribute.
    rows = documents.table(
        "attribute | what it is", section(page("options"), "Of the context")
    )
    assert set(first_column_names(rows)) == expected - WORKER_ONLY_ATTRIBUTES


def test_signals_are_documented():
    expected = {
        name for name, value in vars(signals).items() if isinstance(value, Signal)
    }
    assert set(first_column_names(documents.table("signal", page("hooks")))) == expected


def own_options(parser):
    """Map a parser's option strings to their actions, omitting Django's standard options."""
    return {
        option: action
        for action in parser._actions
        for option in action.option_strings
        if action.dest not in DJANGO_OPTIONS
    }


def test_every_command_has_a_section():
    titles = re.findall(r"^## (.+)$", page("commands"), re.M)
    assert sorted(", ".join(titles).split(", ")) == sorted(
        [*COMMAND_NAMES, "importcelerybeat"]
    )


@pytest.mark.parametrize("name", sorted({*COMMAND_NAMES} - {"jobs", "resumequeue"}))
def test_command_options_are_documented(name):
    command = load_command_class("django_leasequeue", name)
    actions = own_options(command.create_parser("manage.py", name))
    text = section(page("commands"), name)
    introduction = page("commands").partition("\n## ")[0]
    assert "Every command takes `--database ALIAS`." in introduction
    del actions["--database"]
    assert re.search(r"exits with 0 if .+, 1 if .+, and 2 if ", introduction)
    items = re.findall(r"^- (`--.+?`): (.*(?:\n  .*)*)", text, re.M)
    rows = [
        (one, description)
        for flags, description in items
        for one in strip_backticks(flags).split(", ")
    ]
    assert sorted(option.split()[0] for option, _ in rows) == sorted(actions)
    for option, description in rows:
        flag, *value = option.split()
        action = actions[flag]
        assert bool(value) is (action.nargs != 0), option
        if "`*`, the default" in description:
            assert action.default == "*"
        elif "(settings.md)" in description:
            assert action.dest.upper() in SETTINGS


def test_resumequeue_has_pausequeue_options_except_reason_and_until():
    both = [
        load_command_class("django_leasequeue", f"{word}queue") for word in QUEUE_VERBS
    ]
    pause, resume = (own_options(one.create_parser("m", "x")) for one in both)
    assert pause.keys() - resume.keys() == {"--reason", "--until"}
    assert resume.keys() < pause.keys()


QUEUE_VERBS = ["pause", "resume"]


def test_jobs_subcommands_are_documented():
    command = load_command_class("django_leasequeue", "jobs")
    parser = command.create_parser("manage.py", "jobs")
    [verbs] = [
        action
        for action in parser._actions
        if isinstance(action, argparse._SubParsersAction)
    ]
    text = section(page("commands"), "jobs")
    filters = ", ".join(row[0] for row in documents.table("filter", text))
    assert "Every verb takes `--json` and `--database`." in text
    reports, _, changes = text.partition("### Changes to jobs")
    of_changes = changes.partition("\n- ")[0]
    listed = {
        verb: {"--json", "--database"}
        | set(
            re.findall(
                r"--[\w-]+", f"{shared} {description}".replace("(#filters)", filters)
            )
        )
        for part, shared in ((reports, ""), (changes, of_changes))
        for verb, description in re.findall(
            r"^- `([\w-]+)` (.*(?:\n  .*)*)", part, re.M
        )
    }
    assert listed == {
        verb: set(own_options(parser)) - {"-h", "--help"}
        for verb, parser in verbs.choices.items()
    }


def directives():
    """Return the autodoc directives in docs/api.md as (kind, dotted name, options) tuples."""
    return re.findall(
        r"^\.\. auto(\w+):: ([\w.]+)(?:\(\))?\n((?:   :.*\n)*)", page("api"), re.M
    )


def test_documented_api_names_exist():
    for kind, name, options in directives():
        if kind == "module":
            owner = importlib.import_module(name)
        else:
            module, _, last = name.rpartition(".")
            module = module or "django_leasequeue.models"
            owner = getattr(importlib.import_module(module), last)
        for listed in re.findall(r" :members: (.+)", options):
            for member in listed.split(", "):
                assert hasattr(owner, member) or member in dir(owner), (name, member)


def test_guarantees_name_tests_that_exist():
    links = re.findall(r"\[`(\w+)`\]\(\.\./([\w/.]+)\)", page("guarantees"))
    assert len(links) > 30
    for name, file in links:
        text = (ROOT / file).read_text()
        assert re.search(rf"^(async )?def {name}\(", text, re.M), (name, file)
