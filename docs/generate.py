"""Generate pages of the reference from the package's docstrings and `--help` texts.

Run `python -m docs.generate` in the repository's root, with the `dev` extra installed. Each
docs/templates/NAME.md.in becomes docs/reference/NAME.md, with these placeholders filled in:

    {{ summary NAME }}      A name's signature and the first paragraph of its docstring.
    {{ docstring NAME }}    The same, with the whole docstring.
    {{ command NAME }}      A command's description and arguments, as in `command jobs retry`.
    {{ filters }}           The filters that the subcommands of `jobs` share.

A Python name is relative to the module in the last heading of level 2, or else to the package.
To show the signature of a class, write `NAME()`.
"""

import argparse
import inspect
import pkgutil
import re
import sys
import textwrap
from collections.abc import Container
from pathlib import Path
from typing import Any

import django
from django.conf import settings
from django.core.management import BaseCommand, get_commands, load_command_class

DOCS = Path(__file__).resolve().parent
PACKAGE = "django_leasequeue"
PLACEHOLDER = re.compile(r"\{\{ (\w+) ?(.*?) \}\}")
NOTICE = "<!-- Don't edit: `python -m docs.generate` writes this page from docs/templates/. -->"
# Words that help texts and docstrings leave unquoted: flags, calls and a lone asterisk. The first
# alternative matches what is already quoted.
CODE = re.compile(r"`[^`]+`|--[a-z][a-z-]*|\b[\w.]+\(\)|\*")


def as_markdown(text: str) -> str:
    """Return a paragraph as one line, with its code in backticks."""
    return CODE.sub(lambda match: f"`{match[0].strip('`')}`", " ".join(text.split()))


# --- Python names


def resolve_owner(path: str) -> tuple[Any, str]:
    """Return the module or class that has the last part of a dotted path, and that part."""
    parent, _, name = path.replace(".filter(...)", "").rpartition(".")
    owner = pkgutil.resolve_name(parent)
    if parent.endswith(".objects"):
        owner = type(owner.all())
    elif not hasattr(owner, name):
        pkgutil.resolve_name(path)  # Imports a submodule, or raises for a wrong name.
    return owner, name


def format_signature(value: Any) -> str:
    """Return the parameters of a function or class, without `self` and annotations."""
    from django_leasequeue import JobSpec

    parameters = [
        parameter.replace(annotation=parameter.empty)
        for parameter in inspect.signature(value).parameters.values()
        if parameter.name != "self"
    ]
    if {parameter.name for parameter in parameters} == set(JobSpec._fields):
        # options.md lists the options of a dispatch.
        parameters[3:] = [inspect.Parameter("options", inspect.Parameter.VAR_KEYWORD)]
    return str(inspect.Signature(parameters)).replace("'", '"')


def describe_name(module: str, entry: str, *, in_full: bool) -> str:
    """Return the text of a name's list item."""
    label = entry.removesuffix("()")
    owner, name = resolve_owner(f"{module}.{label}")
    value = getattr(owner, name)
    if inspect.isfunction(value) or entry.endswith("()"):
        label += format_signature(value)
    if not value.__doc__:
        raise ValueError(f"{module}.{entry} has no docstring.")
    paragraphs = value.__doc__.split("\n\n")
    text = "\n\n  ".join(map(as_markdown, paragraphs if in_full else paragraphs[:1]))
    if inspect.isfunction(getattr(owner, f"a{name}", None)):
        text += f" Async: `a{name}()`."
    return f"`{label}`: {text}"


# --- Commands


def get_parser(command: str) -> argparse.ArgumentParser:
    """Return the parser of a command such as "runjobs" or "jobs retry"."""
    name, _, subcommand = command.partition(" ")
    parser = load_command_class(get_commands()[name], name).create_parser("", name)
    for action in parser._actions:
        if subcommand and isinstance(action, argparse._SubParsersAction):
            return action.choices[subcommand]
    return parser


def format_argument(action: argparse.Action) -> str:
    """Return how an argument is written, in Markdown."""
    metavar = action.metavar or action.dest.upper()
    value = " ".join(metavar) if isinstance(metavar, tuple) else metavar
    if action.choices:
        value = "{" + ",".join(action.choices) + "}"
    if action.nargs == "?":
        value = f"[{value}]"
    elif action.nargs == "*":
        value = f"[{value} ...]"
    suffix = "" if action.nargs == 0 else f" {value}"
    forms = [flag + suffix for flag in action.option_strings] or [value]
    return ", ".join(f"`{form}`" for form in forms)


def list_arguments(parser: argparse.ArgumentParser) -> dict[str, str]:
    """Map each argument's `dest` to its list item, except for those of every command."""
    standard = {
        "--database",
        *BaseCommand().create_parser("", "")._option_string_actions,
    }
    return {
        action.dest: f"- {format_argument(action)}: "
        + as_markdown((action.help or "") % vars(action))
        for action in parser._actions
        if standard.isdisjoint(action.option_strings)
        and not isinstance(action, argparse._SubParsersAction)
    }


def list_filters() -> dict[str, str]:
    """Return the list items of the filters, as the subcommands that change jobs have them."""
    return omit(list_arguments(get_parser("jobs release")), ["ids", "yes", "json"])


def omit(items: dict[str, str], keys: Container[str]) -> dict[str, str]:
    return {key: item for key, item in items.items() if key not in keys}


def describe_command(command: str) -> str:
    """Return a command's description, and the arguments that the page doesn't list elsewhere."""
    parser = get_parser(command)
    items, filters = list_arguments(parser), list_filters()
    if command.startswith("jobs "):
        items = omit(items, ["ids", "yes", "json"])
    if filters.keys() <= items.keys():
        items = omit(items, [key for key in filters if items[key] == filters[key]])
    description = textwrap.fill(
        as_markdown(parser.description or ""), 100, break_on_hyphens=False
    )
    return "\n".join([description, "", *items.values()]).strip()


# --- Pages


def get_module(text: str) -> str:
    """Return the module that a name at the end of the text is relative to."""
    heading = text.rpartition("\n## ")[2].partition("\n")[0]
    return heading if heading.startswith(PACKAGE) else PACKAGE


def expand(placeholder: re.Match[str]) -> str:
    kind, name = placeholder.groups()
    if kind in ("summary", "docstring"):
        module = get_module(placeholder.string[: placeholder.start()])
        return describe_name(module, name, in_full=kind == "docstring")
    if kind == "command":
        return describe_command(name)
    if kind == "filters":
        return "\n".join(list_filters().values())
    raise ValueError(f"Unknown placeholder: {placeholder[0]}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Generate pages of the reference.")
    parser.add_argument(
        "--check", action="store_true", help="Only fail if a page is outdated."
    )
    only_check = parser.parse_args().check
    settings.configure(
        INSTALLED_APPS=[
            "django.contrib.admin",
            "django.contrib.auth",
            "django.contrib.contenttypes",
            PACKAGE,
            f"{PACKAGE}.contrib.celery",
        ]
    )
    django.setup()
    for template in sorted(DOCS.glob("templates/*.md.in")):
        page = DOCS / "reference" / template.stem
        title, body = PLACEHOLDER.sub(expand, template.read_text("utf-8")).split(
            "\n", 1
        )
        text = f"{title}\n\n{NOTICE}\n{body}"
        if not only_check:
            page.write_text(text, "utf-8")
        elif page.read_text("utf-8") != text:
            sys.exit(f"{page.name} is outdated. Run `python -m docs.generate`.")


if __name__ == "__main__":
    main()
