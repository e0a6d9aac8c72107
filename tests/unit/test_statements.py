"""The hot statements, one text for each kind of database."""

import re
from dataclasses import fields

import pytest

from django_leasequeue.db import ClaimedRow, mysql, postgresql, sqlite
from django_leasequeue.jobs.claimed_job import ClaimedJob

# By the name that a ClaimedJob has for it.
COLUMNS = {"errors_text": "errors", "claimed_at": "last_attempted_at"}
RETURNED = re.compile(r"(?:RETURNING|SELECT)\s+(priority,.*?)(?:\sFROM\s|$)", re.DOTALL)


@pytest.mark.parametrize("texts", [postgresql, mysql, sqlite])
def test_each_claim_returns_what_a_claimed_job_has(texts):
    """A column that is new to a job can't be forgotten in one of them."""
    names = ClaimedRow._fields
    first = names.index("id")
    of_job = [field.name for field in fields(ClaimedJob)]
    assert list(names[first:]) == of_job[: len(names) - first]

    wanted = [COLUMNS.get(name, name) for name in names]
    found = {}
    for name, text in vars(texts).items():
        if name.isupper() and (match := RETURNED.search(str(text))):
            listed = re.sub(r"DATE_PART\('epoch', (\w+)\)", r"\1", match[1])
            listed = listed.replace(texts._EXPIRES_IN, "expires_in")
            listed = listed.replace("::text", "")
            listed = re.sub(r"CASE WHEN nonce IS NULL THEN (\w+) END", r"\1", listed)
            found[name] = [column.strip() for column in listed.split(",")]
    in_one = {"CLAIMED"} if texts is mysql else {"CLAIM", "CLAIMED"}
    assert found.keys() == {*in_one, "LOCK_DUE", "LOCK_DUE_LIMITED", "LOCK_ONE"}
    for name, columns in found.items():
        if name in in_one:
            assert columns == wanted, name
        else:  # read before it is started, so these two are foreseen
            assert columns[: len(wanted) - 2] == wanted[:-2], name
            assert columns[len(wanted) - 2] == "claims + 1", name
