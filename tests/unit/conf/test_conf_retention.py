"""Tests for the valid values and precedence of RETENTION and @task(retention=...)."""

from datetime import timedelta

import pytest
from django.core.exceptions import ImproperlyConfigured

from django_leasequeue.conf import conf
from django_leasequeue.conf.settings import RetentionRule, parse_retention
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry
from tests.support.job_rows import temporary_task

DAY = 24 * 3600
FINAL_STATUSES = sorted(FINAL)


def for_all_statuses(rule):
    return dict.fromkeys(FINAL_STATUSES, rule)


def mine():
    """Do nothing."""


@pytest.mark.parametrize(
    "value, rules",
    [
        (0, for_all_statuses(RetentionRule(0))),
        (60, for_all_statuses(RetentionRule(60))),
        (timedelta(days=2), for_all_statuses(RetentionRule(2 * DAY))),
        (None, for_all_statuses(RetentionRule())),
        ({"age": 60}, for_all_statuses(RetentionRule(60))),
        ({"age": None}, for_all_statuses(RetentionRule())),
        ({"count": 5}, for_all_statuses(RetentionRule(None, 5))),
        ({"age": timedelta(1), "count": 5}, for_all_statuses(RetentionRule(DAY, 5))),
        ({}, {}),
        ({"failed": None}, {Status.FAILED: RetentionRule()}),
        (
            {"succeeded": {"count": 9}, "cancelled": 0},
            {
                Status.SUCCEEDED: RetentionRule(None, 9),
                Status.CANCELLED: RetentionRule(0),
            },
        ),
    ],
)
def test_valid_retention_values(settings, value, rules):
    assert parse_retention("RETENTION", value) == rules
    settings.LEASEQUEUE = {"RETENTION": value, "QUEUES": {"mail": {"RETENTION": value}}}
    assert conf.get_errors() == []
    with temporary_task(mine, retention=value) as task:
        assert task.options.retention == rules


@pytest.mark.parametrize(
    "value, id, expected_text",
    [
        ("1 day", "E003", "must be seconds .* not str"),
        (True, "E003", "not bool"),
        ([1], "E003", "not list"),
        ({"succeeded": "x"}, "E003", r"\['succeeded'\] must be seconds"),
        ({"count": 2.0}, "E003", r"\['count'\] must be a whole number or None"),
        ({"count": True}, "E003", "not bool"),
        (-1, "E004", "at least 0 seconds"),
        (float("inf"), "E004", "finite"),
        (timedelta(days=99_999), "E004", "a century"),
        ({"failed": {"age": -1}}, "E004", r"\['failed'\]\['age'\] must be at least 0"),
        ({"count": 0}, "E004", "at least 1 .* set the age to 0"),
        ({"count": 2**31}, "E004", "at most 2,147,483,647"),
        ({"succeded": 1}, "E009", "'succeded'. Did you mean 'succeeded'"),
        ({"SUCCEEDED": 1}, "E009", "Did you mean 'succeeded'"),
        (
            {"pending": 1},
            "E009",
            "Valid keys are 'cancelled', 'failed', 'succeeded', 'age'",
        ),
        ({"ages": 1}, "E009", "Did you mean 'age'"),
        ({"age": 1, "failed": 1}, "E009", "'failed'. Valid keys are 'age', 'count'"),
        ({"failed": {"days": 1}}, "E009", r"\['failed'\] has the unknown key 'days'"),
        ({3: 1}, "E009", "unknown key '3'"),
    ],
)
def test_invalid_retention_values(settings, value, id, expected_text):
    """The value is rejected by the system check, on reading it, and by @task."""
    for config in ({"RETENTION": value}, {"QUEUES": {"mail": {"RETENTION": value}}}):
        settings.LEASEQUEUE = config
        [problem] = conf.get_errors()
        assert problem.id == id
        with pytest.raises(ImproperlyConfigured, match=expected_text) as caught:
            conf.retention("mail")
        assert vars(caught.value) == vars(problem)
        assert "RETENTION" in problem.message
    with (
        pytest.raises((TypeError, ValueError), match=expected_text) as caught,
        temporary_task(mine, retention=value),
    ):
        pass
    assert "The retention of 'tests.tasks.mine'" in str(caught.value)


def test_precedence_is_task_then_queue_then_project_then_default(settings):
    """The precedence applies to each status separately."""
    settings.LEASEQUEUE = {
        "RETENTION": {"failed": 3},
        "QUEUES": {"mail": {"RETENTION": {"succeeded": 2}}},
    }
    cancelled = {Status.CANCELLED: RetentionRule(30 * DAY)}
    other = {
        Status.SUCCEEDED: RetentionRule(DAY),
        Status.FAILED: RetentionRule(3),
        **cancelled,
    }
    mail = {**other, Status.SUCCEEDED: RetentionRule(2)}
    assert (conf.retention("other"), conf.retention("mail")) == (other, mail)
    with temporary_task(mine, retention={"failed": 1}, aliases=["former"]) as task:
        for name in (task.name, "former"):
            task_rules = registry.get_retention(name, "mail")
            assert task_rules == {**mail, Status.FAILED: RetentionRule(1)}
    settings.LEASEQUEUE = {"QUEUES": {"mail": {"RETENTION": None}}}
    assert conf.retention("mail") == for_all_statuses(RetentionRule())


def test_task_retention_none_keeps_jobs_forever():
    """As in the setting, None is different from omitting the option."""
    with temporary_task(mine, retention=None) as task:
        assert registry.get_retention(task.name, "mail") == for_all_statuses(
            RetentionRule()
        )
    with temporary_task(mine) as task:
        assert registry.get_retention(task.name, "mail") == conf.retention("mail")


def test_a_task_stays_hashable():
    with temporary_task(mine, retention=60) as task:
        assert hash(task.options)
