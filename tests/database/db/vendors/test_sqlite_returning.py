"""The rule for RETURNING clauses that SQLite 3.40 needs, checked on any version."""

import re

import pytest
from django.db import connection

from tests.support import tour
from tests.support.job_rows import capture_statements

pytestmark = pytest.mark.skipif(connection.vendor != "sqlite", reason="SQLite only")

OPERATOR = r"(?:[=<>]|\b(?:IS|IN|NOT|BETWEEN)\b)"


def find_bare_operands(sql):
    """Return the places where RETURNING compares or tests a column of the written row."""
    table = re.search(r"leasequeue_\w+", sql)[0]
    clause = sql.partition("RETURNING")[2].replace('"', "")
    # In a subquery, only a qualified name refers to the written row.
    outside = re.sub(r"\(\s*SELECT.*?LIMIT 1\)", "()", clause, flags=re.DOTALL)
    return [
        operand
        for name, text in [(r"\b[a-z_]+\b", outside), (rf"{table}\.\w+", clause)]
        for operand in re.findall(rf"{name}\s*{OPERATOR}|{OPERATOR}\s*{name}", text)
    ]


def test_returning_clauses_have_no_column_as_an_operand(settings):
    """A clause that fails this test needs BaseJobStatements.operand_sql()."""
    settings.LEASEQUEUE = {"TASK_MODULES": ["tests.support.tour"]}
    with capture_statements() as seen:
        tour.dispatch_and_run()
    statements = {sql for sql in seen if "RETURNING" in sql}
    assert statements
    assert [operand for sql in statements for operand in find_bare_operands(sql)] == []
