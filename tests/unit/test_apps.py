"""The app excludes its models from ORM caches. test_other_apps.py runs the real caches."""

from unittest import mock

from django.apps import apps


def load_beside(*installed):
    with mock.patch.object(apps, "is_installed", installed.__contains__):
        apps.get_app_config("leasequeue").import_models()


def test_cachalot_keeps_the_projects_exclusions(settings):
    settings.CACHALOT_UNCACHABLE_APPS = ("shop",)
    load_beside("cachalot")
    assert settings.CACHALOT_UNCACHABLE_APPS == ["shop", "leasequeue"]
    assert not hasattr(settings, "CACHEOPS")


def test_cachalot_with_none_for_no_exclusions(settings):
    settings.CACHALOT_UNCACHABLE_APPS = None
    load_beside("cachalot")
    assert settings.CACHALOT_UNCACHABLE_APPS == ["leasequeue"]


def test_loading_again_adds_no_second_exclusion(settings):
    """Django loads the apps again whenever a test overrides INSTALLED_APPS."""
    settings.CACHALOT_UNCACHABLE_APPS = []
    load_beside("cachalot")
    load_beside("cachalot")
    assert settings.CACHALOT_UNCACHABLE_APPS == ["leasequeue"]


def test_cacheops_keeps_the_projects_profiles(settings):
    profile = {"ops": "all", "timeout": 60}
    settings.CACHEOPS = {"*.*": profile}
    load_beside("cacheops")
    profiles = settings.CACHEOPS
    assert profiles == {"*.*": profile, "leasequeue.*": None, "migrations.*": None}
    assert not hasattr(settings, "CACHALOT_UNCACHABLE_APPS")
