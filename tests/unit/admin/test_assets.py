"""The admin's templates and style sheets suit any theme and Content Security Policy."""

import re

from tests.support.processes import ROOT

PACKAGE = ROOT / "django_leasequeue"


def test_every_css_variable_has_a_default():
    """An SVG shape is black if the theme lacks the variable of its fill."""
    folder = PACKAGE / "static/leasequeue"
    defined = set(re.findall(r"(--[\w-]+):", (folder / "admin.css").read_text()))
    for file in folder.glob("*.css"):
        assert set(re.findall(r"var\((--[\w-]+)", file.read_text())) <= defined, file


def test_templates_use_the_nonce_and_no_inline_code():
    for file in (PACKAGE / "templates").rglob("*.html"):
        text = file.read_text()
        for tag in re.findall(r"<(?:script|link|style)\b[^>]*>", text):
            assert "admin/leasequeue/nonce.html" in tag, file
        # A nonce can't allow these attributes.
        assert not re.search(r'\b(style|on[a-z]+)="', text), file
