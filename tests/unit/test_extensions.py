"""The functions for apps that extend the queue."""

from unittest import mock

import pytest
from django.core.exceptions import ImproperlyConfigured

from django_leasequeue import extensions
from django_leasequeue.conf import clear_settings_caches, conf
from django_leasequeue.conf.settings import DEFAULT_OVERRIDES, SETTINGS
from django_leasequeue.exceptions import UndiscoverableTask
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import prepare_job


@pytest.fixture(autouse=True)
def restore_settings_and_tasks():
    with (
        mock.patch.dict(SETTINGS),
        mock.patch.dict(DEFAULT_OVERRIDES),
        mock.patch.dict(registry._tasks_by_name),
    ):
        yield
    clear_settings_caches()


def test_added_setting_has_a_default_and_is_cleaned(settings):
    extensions.add_setting("SHOP_LIMIT", 3, int)
    assert extensions.get_setting("SHOP_LIMIT") == 3
    settings.LEASEQUEUE = {"SHOP_LIMIT": "7"}
    assert extensions.get_setting("SHOP_LIMIT") == 7
    assert conf.get_errors() == []


@pytest.mark.parametrize(("value", "check_id"), [([], "E003"), ("many", "E004")])
def test_invalid_value_of_added_setting_is_reported(settings, value, check_id):
    extensions.add_setting("SHOP_LIMIT", 3, int)
    settings.LEASEQUEUE = {"SHOP_LIMIT": value}
    assert [error.id for error in conf.get_errors()] == [check_id]
    with pytest.raises(ImproperlyConfigured, match=r"LEASEQUEUE\['SHOP_LIMIT'\]: "):
        extensions.get_setting("SHOP_LIMIT")


def test_built_in_setting_cannot_be_replaced():
    with pytest.raises(ValueError, match="is a built-in setting"):
        extensions.add_setting("THREADS", 1, int)


def test_changed_default_yields_to_the_project(settings):
    assert conf.threads == 4
    extensions.set_default("THREADS", 1)
    extensions.set_default("MAX_ATTEMPTS", 5)
    assert (conf.threads, conf.max_attempts("mail")) == (1, 5)
    settings.LEASEQUEUE = {"THREADS": 8}
    assert conf.threads == 8


def test_invalid_default_is_refused():
    with pytest.raises(ImproperlyConfigured, match="The default of THREADS"):
        extensions.set_default("THREADS", 0)
    with pytest.raises(ValueError, match="has no key 'THREDS'"):
        extensions.set_default("THREDS", 1)


def test_celery_app_without_the_bridge_names_the_missing_app(settings):
    settings.LEASEQUEUE = {"CELERY_APP": "proj.celery.app"}
    [error] = conf.get_errors()
    assert "django_leasequeue.contrib.celery" in error.hint


def test_task_can_be_registered_again_with_other_options():
    for queue in ("mail", "video"):
        task = extensions.register_task(
            lambda context, number: None, name="made", module="tests.tasks", queue=queue
        )
    assert registry.get("made").queue == "video"
    assert prepare_job(task.spec(7)).values["args"] == [7]


def test_registered_task_needs_a_module_that_workers_import():
    task = extensions.register_task(lambda context: None, name="made", module="other")
    with pytest.raises(UndiscoverableTask):
        prepare_job(task.spec())


def test_is_storable_result(settings):
    settings.LEASEQUEUE = {"MAX_RESULT_BYTES": 100}
    assert extensions.is_storable_result({"sizes": (1, 2)})
    for value in (object(), "a\0", "a" * 200):
        assert not extensions.is_storable_result(value)
