"""Tests that db.build_inserted_instance() is equivalent to Model.__init__(), which it skips."""

import pytest
from django.db.models import DEFERRED
from django.db.models.signals import post_init

from django_leasequeue import db
from django_leasequeue.models import Job

FIELD_VALUES = {"id": 7, "task": "a", "args": [1], "run_at": db.DatabaseNow()}


def build_with_inserted():
    return db.build_inserted_instance(Job._base_manager.using("other"), FIELD_VALUES)


def build_with_constructor():
    fields = Job._meta.concrete_fields
    values = {field.attname: field.get_default() for field in fields} | FIELD_VALUES
    values["run_at"] = DEFERRED
    return Job.from_db("other", list(values), list(values.values()))


@pytest.fixture
def initialized_jobs():
    """Return a list that collects the instances for which Job's post_init signal is sent."""
    instances = []

    def hear(instance, **kwargs):
        instances.append(instance)

    post_init.connect(hear, sender=Job)
    yield instances
    post_init.disconnect(hear, sender=Job)


def have_same_state(left, right):
    left_attrs, right_attrs = dict(vars(left)), dict(vars(right))
    assert vars(left_attrs.pop("_state")) == vars(right_attrs.pop("_state"))
    return left_attrs == right_attrs


def test_instance_matches_one_from_the_constructor():
    """The attributes, `_state` and deferred fields are the same."""
    assert have_same_state(build_with_inserted(), build_with_constructor())
    assert build_with_inserted().get_deferred_fields() == {"run_at"}


def test_mutable_defaults_are_not_shared():
    build_with_inserted().errors.append(1)
    assert build_with_inserted().errors == []


def test_post_init_is_sent_if_it_has_a_receiver(initialized_jobs):
    """With a receiver connected, the constructor is called after all."""
    job = build_with_inserted()
    assert initialized_jobs == [job]
    assert have_same_state(job, build_with_constructor())
