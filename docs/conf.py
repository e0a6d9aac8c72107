"""Sphinx configuration for the documentation site. To build the site:

    python -m pip install ".[docs]"
    python -m sphinx -W --keep-going docs build/site

With -W, the build fails on a link to a missing page or heading, and on a page that isn't in
any table of contents. Neither the build nor the site loads anything from other servers.
"""

import re
import tomllib
from pathlib import Path

import django
from django.conf import settings

ROOT = Path(__file__).resolve().parent.parent

# autodoc imports the package's models, so Django must be set up first.
settings.configure(
    INSTALLED_APPS=[
        "django.contrib.auth",
        "django.contrib.contenttypes",
        "django_leasequeue",
    ]
)
django.setup()

project = "django_leasequeue"
author = "The django_leasequeue contributors"
copyright = author
release = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]

extensions = ["myst_parser", "sphinx.ext.autodoc"]
source_suffix = {".md": "markdown"}

myst_heading_anchors = 4  # Allow links to headings down to level 4.

autodoc_member_order = "bysource"
autodoc_typehints = "none"  # The docstrings describe the types.

html_theme = "furo"
html_title = f"django-leasequeue {release}"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_show_sphinx = False
html_copy_source = False
html_show_sourcelink = False

# Matches the start of an argument's description, such as "`delay`: " or "`min`, `max`: ".
ARGUMENT = re.compile(r"`\w+`(, `\w+`)*: ")


def as_rst(app, what, name, obj, options, lines):
    """Convert a docstring's inline code and indented blocks from Markdown to reST.

    Each argument's description gets its own paragraph. `lines` is changed in place.
    """
    converted = []
    for number, line in enumerate(lines):
        if line.startswith("    "):
            converted.append(line)
            continue
        if ARGUMENT.match(line) and converted and converted[-1]:
            converted.append("")
        converted.append(
            "".join(
                f"`{part}`"
                if part.startswith("`")
                else re.sub(r"([*_])", r"\\\1", part)
                for part in re.split(r"(`[^`]+`)", line)
            )
        )
        if line.endswith(":") and "".join(lines[number + 2 : number + 3])[:4] == "    ":
            converted[-1] += ":"
    lines[:] = converted


def setup(app):
    """Register the docstring conversion with Sphinx."""
    app.connect("autodoc-process-docstring", as_rst)
