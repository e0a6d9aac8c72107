"""Tests for looking up fields and models by name."""

import pytest
from django.core.exceptions import FieldDoesNotExist

from django_leasequeue.db.meta import get_column, get_field, get_model_from_same_app
from django_leasequeue.models import Job, Step


def test_get_field_rejects_a_reverse_relation():
    assert get_field(Step, "job").related_model is Job
    with pytest.raises(FieldDoesNotExist, match="reverse relation"):
        get_field(Job, "steps")


def test_get_column_resolves_foreign_keys_and_pk():
    assert get_column(Step, "job") == "job_id"
    assert get_column(Step, "pk") == "id"


def test_get_sibling_model():
    assert get_model_from_same_app(Job, "Step") is Step
