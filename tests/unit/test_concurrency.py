"""Tests for validating concurrency keys and formatting them with a job's arguments."""

import pytest

from django_leasequeue import Concurrency, JobSpec
from django_leasequeue.concurrency import Limit, parse_limits
from django_leasequeue.conf import conf
from django_leasequeue.tasks.job_spec import prepare_job
from tests.support.job_rows import temporary_task


def sync(tenant_id, name="main", *rest, full=False, **more):
    pass


def with_context(context, tenant_id):
    pass


def get_concurrency_key(concurrency, *args, **kwargs):
    with temporary_task(sync, name="sync", concurrency=concurrency) as task:
        return prepare_job(JobSpec(task, args, kwargs)).values["concurrency_key"]


@pytest.mark.parametrize(
    "written, filled_in",
    [
        ("fixed", "fixed"),
        ("tenant:{tenant_id}", "tenant:7"),
        ("{name}/{tenant_id}/{full}", "main/7/False"),
        ("{{{tenant_id}}}", "{7}"),
        ("{{}}", "{}"),
    ],
)
def test_key_is_formatted_with_the_arguments(written, filled_in):
    assert get_concurrency_key(written, 7) == filled_in
    assert get_concurrency_key(Concurrency(written), tenant_id=7) == filled_in


def test_braces_in_an_argument_are_not_formatted():
    assert get_concurrency_key("{tenant_id}", "{name}") == "{name}"


@pytest.mark.parametrize(
    "written, why",
    [
        (
            "{tenant}",
            "names 'tenant', which is not one of the task's arguments (tenant_id, name",
        ),
        ("{tenant_id.pk}", "only plain argument names"),
        ("{tenant_id[0]}", "only plain argument names"),
        ("{tenant_id!r}", "only plain argument names"),
        ("{tenant_id:>5}", "only plain argument names"),
        ("{}", "only plain argument names"),
        ("{0}", "only plain argument names"),
        ("{rest}", "names 'rest', which is not one"),
        ("{more}", "names 'more', which is not one"),
        ("{tenant_id", "is not a valid format"),
        ("tenant_id}", "is not a valid format"),
        ("", "must not be empty"),
        ("x" * 256, "at most 255"),
        ("a\0", "NUL"),
    ],
)
def test_invalid_key_is_rejected_at_task_definition(written, why):
    with pytest.raises(ValueError) as caught:
        get_concurrency_key(written)
    assert why in str(caught.value)


def test_key_cannot_refer_to_the_context():
    with (
        pytest.raises(ValueError, match="not one of the task's arguments"),
        temporary_task(
            with_context, name="c", takes_context=True, concurrency="{context}"
        ),
    ):
        pass


@pytest.mark.parametrize("wrong", [7, b"k", [7], True])
def test_non_string_key_is_rejected(wrong):
    with pytest.raises(TypeError, match=r"concurrency key .*must be a str"):
        get_concurrency_key(wrong)
    with (
        temporary_task(sync, name="sync") as task,
        pytest.raises(TypeError, match=r"key must be|needs a key"),
    ):
        prepare_job(JobSpec(task, [7], concurrency=wrong))


@pytest.mark.parametrize(
    "value, error, why",
    [
        ([1], TypeError, "needs a string, a number or a row for tenant_id, not list"),
        ({}, TypeError, "not dict"),
        ("", ValueError, "must not be empty"),
        ("x" * 256, ValueError, "has 256 characters"),
    ],
)
def test_arguments_giving_an_invalid_key_are_rejected_at_dispatch(value, error, why):
    with pytest.raises(error) as caught:
        get_concurrency_key("{tenant_id}", value)
    assert why in str(caught.value)
    assert "'sync'" in str(caught.value)


@pytest.mark.parametrize(
    "limit, error",
    [
        (0, ValueError),
        (-1, ValueError),
        (2**31, ValueError),
        (True, TypeError),
        (1.0, TypeError),
        ("2", TypeError),
        (None, TypeError),
    ],
)
def test_invalid_limit_is_rejected(limit, error):
    with pytest.raises(error, match="limit of a concurrency key"):
        Concurrency("k", limit=limit)


def test_supersedes_must_be_a_bool():
    with pytest.raises(TypeError, match="supersedes must be True or False"):
        Concurrency("k", supersedes="yes")


def test_dispatch_overrides_task_and_task_overrides_queue(settings):
    settings.LEASEQUEUE = {"CONCURRENCY": 9, "QUEUES": {"mail": {"CONCURRENCY": 2}}}

    def found(task, **options):
        values = prepare_job(JobSpec(task, [7], **options)).values
        return values["concurrency_key"], values["concurrency_limit"]

    with temporary_task(sync, name="plain", queue="mail") as plain:
        assert found(plain) == ("queue:mail", 2)
        assert found(plain, queue="other") == ("queue:other", 9)
        assert found(plain, concurrency="k") == ("k", 1)
    own = Concurrency("{tenant_id}", limit=3)
    with temporary_task(sync, name="own", queue="mail", concurrency=own) as task:
        assert found(task) == ("7", 3)
        assert found(task, concurrency=Concurrency("{other}", 4)) == ("{other}", 4)


@pytest.mark.parametrize("wrong", [0, -1, True, "2", 1.5])
def test_invalid_concurrency_setting(settings, wrong):
    settings.LEASEQUEUE = {"QUEUES": {"mail": {"CONCURRENCY": wrong}}}
    assert [problem.id for problem in conf.get_errors()] in (["E003"], ["E004"])
    settings.LEASEQUEUE = {"CONCURRENCY": None}
    assert conf.get_errors() == []


def test_stored_limit_of_wrong_type_is_ignored_after_equal_valid_one():
    stored = [{"key": "a", "limit": limit} for limit in (1, True, 1.0, [1])]
    assert parse_limits([*stored, "a", None]) == [Limit("a", 1)]
