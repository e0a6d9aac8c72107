"""Tests for looking up fields by name."""

import pytest
from django.core.exceptions import FieldDoesNotExist

from django_leasequeue.db.meta import get_field
from django_leasequeue.models import Job, Step


def test_get_field_rejects_a_reverse_relation():
    assert get_field(Step, "job").related_model is Job
    with pytest.raises(FieldDoesNotExist, match="reverse relation"):
        get_field(Job, "steps")
