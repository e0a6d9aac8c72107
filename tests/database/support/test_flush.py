"""Tests that the flush after each test restores tables to their migrated state."""

import pytest
from django.contrib.auth.models import Permission, User
from django.contrib.contenttypes.models import ContentType
from django.core.management import call_command
from django.db import connections

from tests.management.commands.flush import get_nonempty_tables
from tests.models import Effect
from tests.tasks import add


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("alias", ["default", "other"])
def test_flush_keeps_only_rows_created_by_migrate(alias):
    kept = [
        set(model.objects.using(alias).values_list("pk", flat=True))
        for model in (Permission, ContentType)
    ]
    assert all(kept)
    add.using(database=alias).dispatch(1, 1)
    Effect.objects.using(alias).create(name="seen")
    user = User.objects.using(alias).create(username="ann")
    user.user_permissions.set(Permission.objects.using(alias).all()[:1])
    assert {"leasequeue_job", "tests_effect", "auth_user"} < set(
        get_nonempty_tables(connections[alias])
    )

    call_command("flush", interactive=False, verbosity=0, database=alias)
    assert get_nonempty_tables(connections[alias]) == []
    assert kept == [
        set(model.objects.using(alias).values_list("pk", flat=True))
        for model in (Permission, ContentType)
    ]
