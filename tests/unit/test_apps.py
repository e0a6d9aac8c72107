"""Tests that the app excludes its models from ORM caches (cachalot and cacheops).

test_other_apps.py runs the real caching apps.
"""

from unittest import mock

from django.apps import apps


def load_app_with_installed(*installed):
    with mock.patch.object(apps, "is_installed", installed.__contains__):
        apps.get_app_config("leasequeue").import_models()


def test_cachalot_keeps_the_projects_exclusions(settings):
    settings.CACHALOT_UNCACHABLE_APPS = ("shop",)
    load_app_with_installed("cachalot")
    assert settings.CACHALOT_UNCACHABLE_APPS == ["shop", "leasequeue"]
    assert not hasattr(settings, "CACHEOPS")


def test_cachalot_exclusions_may_be_none(settings):
    settings.CACHALOT_UNCACHABLE_APPS = None
    load_app_with_installed("cachalot")
    assert settings.CACHALOT_UNCACHABLE_APPS == ["leasequeue"]


def test_loading_again_adds_no_second_exclusion(settings):
    """Django loads the apps again whenever a test overrides INSTALLED_APPS."""
    settings.CACHALOT_UNCACHABLE_APPS = []
    load_app_with_installed("cachalot")
    load_app_with_installed("cachalot")
    assert settings.CACHALOT_UNCACHABLE_APPS == ["leasequeue"]


def test_cacheops_keeps_the_projects_profiles(settings):
    profile = {"ops": "all", "timeout": 60}
    settings.CACHEOPS = {"*.*": profile}
    load_app_with_installed("cacheops")
    profiles = settings.CACHEOPS
    assert profiles == {"*.*": profile, "leasequeue.*": None, "migrations.*": None}
    assert not hasattr(settings, "CACHALOT_UNCACHABLE_APPS")
