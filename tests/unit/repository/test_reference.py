"""Tests that the reference pages in docs/ list exactly what the code provides."""

import argparse
import importlib
import inspect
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
from django_leasequeue.management.actions.job_actions import MAX_JOBS_PER_ACTION
from django_leasequeue.models import Job
from django_leasequeue.tasks.job_spec import JobSpec
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.context import JobContext
from tests.released import snapshot
from tests.support import documents
from tests.support.processes import ROOT

DJANGO_OPTIONS = {"help", "version", "verbosity", "settings", "pythonpath", "traceback"}
DJANGO_OPTIONS |= {"no_color", "force_color", "skip_checks"}
# JobContext attributes that are internal to the worker, and therefore undocumented.
WORKER_ONLY_ATTRIBUTES = {
    "on_interrupt",
    "was_interrupted",
    "close_interruptible_block",
    "stop_state",
    "get_step_runner",
    "next_sigterm_wait_at",
    "lost_database",
    "lose",
    "end",
    "has_ended",
    "suspension",
    "is_settled",
    "committed",
    "told_why",
    "main_task",
    "settle_result",
    "step_error",
    "is_step_error_permanent",
    "get_release_reason",
    "connection",
    "cancel",
    "limit",
    "on_progress",
    "step_store",
    "database",
}
API_ROW = re.compile(r"\| `([\w.]+)(\(.*?\))?` \| (.+) \| \[.+\]\([\w./]+\.md.*\) \|")
COMMAND_NAMES = [module.name for module in pkgutil.iter_modules(commands.__path__)]


def page(name):
    return (ROOT / f"docs/reference/{name}.md").read_text()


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
    assert (conf.conf.threads, conf.conf.concurrency("imports")) == (8, 2)


def test_task_options_are_documented():
    options = {field.name: field for field in fields(TaskOptions)}
    for name in (
        "func",
        "module",
        "definition_site",
        "framework_adapter",
        "sender",
        "before_outcome",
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
        [*COMMAND_NAMES, "importcelerybeat", "Durations and times"]
    )


@pytest.mark.parametrize(
    "name", sorted({*COMMAND_NAMES} - {"jobs", "resumequeue", "shell"})
)
def test_command_options_are_documented(name):
    command = load_command_class("django_leasequeue", name)
    actions = own_options(command.create_parser("manage.py", name))
    text = section(page("commands"), name)
    introduction = page("commands").partition("\n## ")[0]
    assert "Every command takes `--database ALIAS`." in introduction
    del actions["--database"]
    assert [row[0] for row in documents.table("exit code", introduction)] == [*"012"]
    assert f"$ python manage.py {name}" in text
    items = documents.table("option", text)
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


def test_resumequeue_has_pausequeue_options_except_those_about_the_pause():
    both = [
        load_command_class("django_leasequeue", f"{word}queue") for word in QUEUE_VERBS
    ]
    pause, resume = (own_options(one.create_parser("m", "x")) for one in both)
    assert pause.keys() - resume.keys() == {
        "--reason",
        "--until",
        "--wait",
        "--timeout",
    }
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
    assert "Every subcommand takes `--json` and `--database`." in text
    assert f"{MAX_JOBS_PER_ACTION:,} jobs. If more match" in text
    changes = text.partition("### Changes to jobs")[2]
    sections = dict(re.findall(r"^#### jobs (\S+)\n(.*?)(?=^#)", text, re.M | re.S))
    assert sections.keys() == verbs.choices.keys()
    for verb, body in sections.items():
        subparser = verbs.choices[verb]
        assert f"(#jobs-{verb})" in text
        assert f"$ python manage.py jobs {verb}" in body
        rows = documents.table("option", body)
        for row in rows:
            if row[0] == "`--limit`" and (limit := subparser.get_default("limit")):
                assert f"by default {limit}." in row[-1], verb
        listed = {"--json", "--database"}
        if body in changes:
            listed.add("--yes")
        if body in changes or verb == "list":
            rows += documents.table("filter", text)
        listed.update(*(strip_backticks(row[0]).split(", ") for row in rows))
        assert listed == set(own_options(subparser)), verb


def test_every_example_command_shows_its_output():
    assert re.findall(r"^\$ .*\n(?=\$|```)", page("commands"), re.M) == []


def directives():
    """Return the autodoc directives of the site as (kind, dotted name, options) tuples."""
    return re.findall(
        r"^\.\. auto(\w+):: ([\w.]+)(?:\(\))?\n((?:   :.*\n)*)",
        page("docstrings"),
        re.M,
    )


def api_rows():
    """Yield (owner, name, parameters, description) for each row of docs/reference/api.md."""
    for text in page("api").split("\n## ")[1:]:
        module = text.partition("\n")[0].replace("Other modules", "django_leasequeue")
        for row in re.findall(r"^\| `.*", text, re.M):
            match = API_ROW.fullmatch(row.replace(".filter(...)", ""))
            assert match, f"Expected a name, a description and a link: {row}"
            path, parameters, description = match.groups()
            # Some methods exist only on a queryset, and not on its manager.
            if ".filter(...)" not in row:
                pkgutil.resolve_name(f"{module}.{path}")
            parent, _, name = f"{module}.{path}".rpartition(".")
            owner = pkgutil.resolve_name(parent)
            if parent.endswith(".objects"):
                owner = type(owner.all())
            yield owner, name, parameters, description


def published_names():
    """Yield (owner, name) for the classes, functions and members that the site documents."""
    for kind, path, options in directives():
        members, excluded = (
            "".join(re.findall(rf" :{option}: (.+)", options)).replace(",", "").split()
            for option in ("members", "exclude-members")
        )
        if kind == "module":
            module = importlib.import_module(path)
            names = members or exported_names(module)
        else:
            parent, _, name = path.rpartition(".")
            module = importlib.import_module(parent or "django_leasequeue.models")
            names = [name]
            yield from ((getattr(module, name), member) for member in members)
        for name in set(names) - set(excluded):
            yield module, name
            if inspect.isclass(cls := getattr(module, name)):
                for member in documented_members(cls) - set(excluded):
                    yield cls, member


def exported_names(module):
    return getattr(module, "__all__", None) or [
        name
        for name, value in vars(module).items()
        if getattr(value, "__module__", "") == module.__name__ and name[0] != "_"
    ]


def documented_members(cls):
    return {
        name
        for name, value in vars(cls).items()
        if inspect.isfunction(value) or isinstance(value, property)
        if value.__doc__ and name[0] != "_"
    }


def test_api_page_lists_every_public_name():
    listed = set()
    for owner, name, _, description in api_rows():
        aliases = re.findall(r"(?:Async|Alias): `(\w+)", description)
        assert all(hasattr(owner, alias) for alias in aliases), name
        listed |= {(owner, each) for each in [name, *aliases]}
        # A class's row may describe its members.
        if inspect.isclass(cls := getattr(owner, name)):
            members = ["as_dict", *re.findall(r"`(\w+)", description)]
            listed |= {(cls, member) for member in members}
    # The context's attributes are listed in docs/reference/options.md.
    listed |= {
        (JobContext, name)
        for name, value in vars(JobContext).items()
        if isinstance(value, property) or name in WORKER_ONLY_ATTRIBUTES
    }
    public = set(published_names()) | {
        (signals, name)
        for name, value in vars(signals).items()
        if isinstance(value, Signal)
    }
    assert sorted(f"{owner.__name__}.{name}" for owner, name in public - listed) == []


def test_release_snapshot_records_every_public_name():
    public = {
        (owner.__name__, name)
        for owner, name in published_names()
        if inspect.ismodule(owner)
    }
    for path in (ROOT / "docs").rglob("*.md"):
        imports = r"from (django_leasequeue\S*) import (\([^)]+|[\w, ]+)"
        for module, names in re.findall(imports, path.read_text()):
            public |= {(module, name) for name in re.findall(r"\w+", names)}
    recorded = snapshot.taken()["names"]
    missing = {
        f"{module}.{name}"
        for module, name in public
        if name not in recorded.get(module, ())
        and module not in snapshot.NEED_DJANGO_TASKS
    }
    assert missing - recorded.keys() == set(), "Add these to snapshot.MODULES."


def test_api_page_shows_the_real_signatures():
    for owner, name, shown, _ in api_rows():
        value = getattr(owner, name)
        if shown is None:
            assert not inspect.isfunction(value), name
            continue
        parameters = [
            parameter.replace(annotation=parameter.empty)
            for parameter in inspect.signature(value).parameters.values()
            if parameter.name != "self"
        ]
        if shown.endswith(", ...)"):
            # The ellipsis stands for the options of a dispatch.
            assert {each.name for each in parameters} == set(JobSpec._fields), name
            shown, parameters = shown.replace(", ...", ""), parameters[:3]
        assert shown == str(inspect.Signature(parameters)).replace("'", '"'), name


def test_guarantees_name_tests_that_exist():
    links = re.findall(r"\[`(\w+)`\]\(\.\./\.\./([\w/.]+)\)", page("guarantees"))
    assert len(links) > 30
    for name, file in links:
        text = (ROOT / file).read_text()
        assert re.search(rf"^(async )?def {name}\(", text, re.M), (name, file)
