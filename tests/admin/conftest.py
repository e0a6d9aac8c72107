"""Fixtures for the admin tests."""

import pytest

from tests.admin.action_requests import grant_permissions


@pytest.fixture
def user(client, django_user_model):
    """Log in a staff user who has only the view_job permission."""
    staff_user = django_user_model.objects.create_user(
        "ann", password="x", is_staff=True
    )
    client.force_login(staff_user)
    grant_permissions(staff_user, "view_job")
    return staff_user
