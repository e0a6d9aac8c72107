"""Sphinx configuration for the documentation site. To build the site:

    python -m pip install ".[docs]"
    python -m sphinx -W --keep-going docs build/site

With -W, the build fails on a link to a missing page or heading, and on a page that isn't in
any table of contents. Neither the build nor the site loads anything from other servers.
"""

import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent

project = "django_leasequeue"
author = "The django_leasequeue contributors"
copyright = author
release = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]

extensions = ["myst_parser"]
source_suffix = {".md": "markdown"}

myst_heading_anchors = 5  # Allow links to headings down to level 5.
smartquotes = False  # Help texts contain JSON and shell quotes.

html_theme = "furo"
html_title = f"django-leasequeue {release}"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_show_sphinx = False
html_copy_source = False
html_show_sourcelink = False
