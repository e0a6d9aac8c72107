"""The short form of a job's arguments in the list."""

import re
from decimal import Decimal
from html import unescape

import pytest
from django.db.models import TextField, Value
from django.utils.html import strip_tags

from django_leasequeue.models import Job
from tests.admin.pages import JOBS, page, page_queries
from tests.support.factories import JobFactory
from tests.support.job_rows import temporary_task

TASK_NAME = "shop.pay"
LONG = "x" * 500_000


def pay(card, *items, **more):
    pass


def get_cell(client):
    cell = re.search(
        r'<td class="field-short_arguments">(.*?)</td>', page(client, JOBS)
    )
    assert "<b>" not in cell[1]
    return unescape(strip_tags(cell[1]))


@pytest.mark.parametrize(
    ("redact", "args", "kwargs", "expected"),
    [
        (None, [], {}, ""),
        (
            None,
            [7, "<b>é"],
            {"to": Decimal("1.5")},
            'card=7, "<b>é", to=Decimal("1.5")',
        ),
        (None, ["x" * 99], {"to": 1}, f'card="{"x" * 43}…, to=1'),
        (None, [7, LONG], {"to": 1}, f'7,"{"x" * 97}…, to=1'),
        (["card"], ["4111", 2], {"to": 1}, "card=[hidden], 2, to=1"),
        (["more"], [7], {"to": "secret"}, "card=7, to=[hidden]"),
        (["card"], ["4111", LONG], {"to": 1}, "…, to=1"),
        (lambda name, value: value[-1], ["4111"], {"to": 1}, 'card="1", to=[hidden]'),
    ],
    ids=range(8),
)
def test_short_form(admin_client, redact, args, kwargs, expected):
    JobFactory(task=TASK_NAME, args=args, kwargs=kwargs)
    with temporary_task(pay, name=TASK_NAME, redact=redact):
        assert get_cell(admin_client) == expected


def test_invalid_json_is_redacted(admin_client):
    JobFactory(task=TASK_NAME)
    Job.objects.update(args=Value('["4111', output_field=TextField()))
    with temporary_task(pay, name=TASK_NAME):
        assert "4111" in get_cell(admin_client)
    with temporary_task(pay, name=TASK_NAME, redact=["card"]):
        assert get_cell(admin_client) == "[hidden]"


def test_arguments_are_not_read_without_permission(client, user):
    JobFactory(args=["secret"])
    assert get_cell(client) == "[hidden]"
    assert not [sql for sql in page_queries(client, JOBS) if "kwargs" in sql]
