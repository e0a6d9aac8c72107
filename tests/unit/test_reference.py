"""The reference in docs/ has all that the code has, and nothing else."""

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
from django_leasequeue.conf.settings import PER_QUEUE, SETTINGS, read
from django_leasequeue.models import Job
from django_leasequeue.tasks.job_spec import JobSpec
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.context import JobContext
from tests.support import documents
from tests.support.processes import ROOT

GENERAL = {"help", "version", "verbosity", "settings", "pythonpath", "traceback"}
GENERAL |= {"no_color", "force_color", "skip_checks"}
# For the worker, not for tasks.
OF_THE_WORKER = {
    "lost_database",
    "lose",
    "end",
    "has_ended",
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
NAMES = [module.name for module in pkgutil.iter_modules(commands.__path__)]


def page(name):
    return (ROOT / f"docs/{name}.md").read_text()


def section(text, title):
    """What stands under the heading that begins with the title, to the next of its level."""
    return re.split(r"^## ", text.partition(f"\n## {title}")[2], flags=re.M)[0]


def plain(cell):
    return cell.replace("`", "")


def named(rows):
    """The names in the first cells, without the arguments of functions."""
    return [name for row in rows for name in re.findall(r"`(\w+)", row[0])]


def test_settings():
    per_queue, others = (
        documents.table("key", section(page("settings"), title))
        for title in ("Per queue", "For the whole project")
    )
    assert set(named(per_queue)) == set(PER_QUEUE)
    rows = per_queue + others
    assert named(rows) == [*SETTINGS, "QUEUES"]
    for key, default, _ in rows[:-1]:
        actual = SETTINGS[plain(key)].default
        text = plain(default)
        if text.startswith("Exponential"):
            assert eval(text, vars(backoff)) == actual
        elif plain(key) == "RETENTION":
            assert read(key, eval(text)) == actual
        else:
            assert eval(text) == (list(actual) if actual == () else actual), key


def test_example_of_settings(settings):
    [block] = documents.blocks("python", page("settings"))
    given = {}
    exec(block, given)
    settings.LEASEQUEUE = given["LEASEQUEUE"]
    assert conf.conf.problems() == []
    assert (conf.conf.threads, conf.conf.concurrency("video")) == (8, 2)


def test_options_of_a_task():
    options = {field.name: field for field in fields(TaskOptions)}
    for name in ("func", "module", "place", "adapter", "inherits_timeout"):
        del options[name]
    rows = documents.table("option | default", section(page("options"), "Of a task"))
    assert sorted(named(rows)) == sorted(options)
    for row in rows:
        for name in named([row]):
            if (default := options[name].default) is not MISSING:
                assert eval(plain(row[1]), {"inherited": INHERIT}) == default, name


def test_options_of_a_dispatch():
    text = section(page("options"), "Of a dispatch")
    known = set(JobSpec._fields) - {"task", "args", "kwargs"}
    assert set(named(documents.table("option", text))) == known
    assert {"args", "kwargs", "database"} <= set(re.findall(r"`(\w+)`", text))


def test_fields_of_a_job():
    cells = re.findall(r"^\| (`.+?`) \|", page("fields"), re.M)
    listed = plain(", ".join(cells)).split(", ")
    assert sorted(listed) == sorted(field.name for field in Job._meta.fields)


def test_context():
    known = {name for name in vars(JobContext) if not name.startswith("_")}
    known |= {"task"}  # an attribute of each
    rows = documents.table(
        "attribute | what it is", section(page("options"), "Of the context")
    )
    assert set(named(rows)) == known - OF_THE_WORKER


def test_signals():
    known = {name for name, value in vars(signals).items() if isinstance(value, Signal)}
    assert set(named(documents.table("signal", page("hooks")))) == known


def own_options(parser):
    """The long options, each with its action, of a parser."""
    return {
        option: action
        for action in parser._actions
        for option in action.option_strings
        if action.dest not in GENERAL
    }


def test_every_command_has_a_section():
    titles = re.findall(r"^## (.+)$", page("commands"), re.M)
    assert sorted(", ".join(titles).split(", ")) == sorted(NAMES)


@pytest.mark.parametrize("name", sorted({*NAMES} - {"jobs", "resumequeue"}))
def test_options_of_a_command(name):
    command = load_command_class("django_leasequeue", name)
    mine = own_options(command.create_parser("manage.py", name))
    text = section(page("commands"), name)
    of_all = page("commands").partition("\n## ")[0]
    assert "Every command takes `--database ALIAS`." in of_all
    del mine["--database"]
    assert re.search(r"exits with 0 if .+, 1 if .+, and 2 if ", of_all)
    items = re.findall(r"^- (`--.+?`): (.*(?:\n  .*)*)", text, re.M)
    rows = [(one, said) for some, said in items for one in plain(some).split(", ")]
    assert sorted(option.split()[0] for option, _ in rows) == sorted(mine)
    for option, said in rows:
        flag, *value = option.split()
        action = mine[flag]
        assert bool(value) is (action.nargs != 0), option
        if "`*`, the default" in said:
            assert action.default == "*"
        elif "(settings.md)" in said:
            assert action.dest.upper() in SETTINGS


def test_resumequeue_has_the_options_of_pausequeue_but_one():
    both = [load_command_class("django_leasequeue", f"{word}queue") for word in WORDS]
    pause, resume = (own_options(one.create_parser("m", "x")) for one in both)
    assert pause.keys() - resume.keys() == {"--reason"}
    assert resume.keys() < pause.keys()


WORDS = ["pause", "resume"]


def test_verbs_of_jobs():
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
            re.findall(r"--[\w-]+", f"{shared} {said}".replace("(#filters)", filters))
        )
        for part, shared in ((reports, ""), (changes, of_changes))
        for verb, said in re.findall(r"^- `([\w-]+)` (.*(?:\n  .*)*)", part, re.M)
    }
    assert listed == {
        verb: set(own_options(parser)) - {"-h", "--help"}
        for verb, parser in verbs.choices.items()
    }


def directives():
    """The autodoc directives of docs/api.md: (kind, dotted name, options)."""
    return re.findall(
        r"^\.\. auto(\w+):: ([\w.]+)(?:\(\))?\n((?:   :.*\n)*)", page("api"), re.M
    )


def test_names_of_the_api_exist():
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
