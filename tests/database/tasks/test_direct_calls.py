"""A direct call of an atomic task has the transaction that its jobs have."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from django.db import connections, transaction

from tests.models import Effect
from tests.support.job_rows import temporary_task

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


def write(name, error=None):
    Effect.objects.create(name=name)
    if error:
        raise error
    return name


@pytest.mark.parametrize("outer_block", [nullcontext, transaction.atomic])
@pytest.mark.parametrize("takes_context", [False, True])
def test_error_rolls_back_only_its_own_call(takes_context, outer_block):
    with (
        temporary_task(write, atomic=True, takes_context=takes_context) as task,
        outer_block(),
    ):
        assert task("kept") == "kept"
        with pytest.raises(OSError):
            task("undone", OSError)
    assert Effect.objects.get().name == "kept"


@pytest.mark.parametrize(
    ("options", "aliases"),
    [
        ({}, []),
        ({"atomic": True}, ["default"]),
        ({"atomic": True, "queue": "mail"}, ["other"]),
    ],
)
def test_transaction_is_on_the_database_of_the_queue(settings, options, aliases):
    settings.DATABASE_ROUTERS = [SimpleNamespace(db_for_queue={"mail": "other"}.get)]

    def get_aliases():
        return [each.alias for each in connections.all() if each.in_atomic_block]

    with temporary_task(get_aliases, **options) as task:
        assert task() == aliases
