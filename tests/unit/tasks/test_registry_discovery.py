"""Tests for task discovery in each app's `tasks` module and in TASK_MODULES."""

import importlib
import sys
from unittest import mock

import pytest
from django.apps import apps
from django.test import override_settings

from django_leasequeue.exceptions import UndiscoverableTask
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions
from tests.tasks import add


@pytest.fixture(autouse=True)
def isolate_registry():
    """Unregister the tasks that a test defines."""
    with mock.patch.dict(registry._tasks_by_name):
        yield


@pytest.fixture
def package(tmp_path, monkeypatch):
    """Return a function that writes importable modules from {path without .py: source}."""
    monkeypatch.syspath_prepend(str(tmp_path))

    def write(modules):
        for name, source in modules.items():
            path = tmp_path / f"{name}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(source)

    yield write
    for name in [name for name in sys.modules if name.startswith("chores")]:
        del sys.modules[name]


def options(function=lambda: None, **values):
    return TaskOptions(name="shop.send", func=function, **values)


def test_task_in_a_module_that_workers_import_is_discoverable(settings):
    """Workers import each app's `tasks` module and TASK_MODULES, including submodules."""
    registry.check_discoverable(add.options)
    settings.LEASEQUEUE = {"TASK_MODULES": ["shop.jobs"]}
    for module in ("shop.jobs", "shop.jobs.mail"):
        registry.check_discoverable(options(module=module))


@pytest.mark.parametrize("module", ["__main__", "shop.views", "shop.jobs_old", "shop"])
def test_task_in_any_other_module_is_undiscoverable(settings, module):
    """No worker could run such a task. The error names the module and the setting."""
    settings.LEASEQUEUE = {"TASK_MODULES": ["shop.jobs"]}
    with pytest.raises(UndiscoverableTask, match=f"add '{module}' to") as caught:
        registry.check_discoverable(options(module=module))
    assert (caught.value.name, caught.value.module) == ("shop.send", module)


def test_discoverable_modules_are_cached_until_settings_change(settings):
    """The cache is cleared when INSTALLED_APPS or LEASEQUEUE changes."""
    task = options(module="django.contrib.humanize.tasks")
    with pytest.raises(UndiscoverableTask):
        registry.check_discoverable(task)
    apps_before = settings.INSTALLED_APPS
    with override_settings(INSTALLED_APPS=[*apps_before, "django.contrib.humanize"]):
        registry.check_discoverable(task)
    with pytest.raises(UndiscoverableTask):
        registry.check_discoverable(task)
    settings.LEASEQUEUE = {"TASK_MODULES": ["django.contrib.humanize.tasks"]}
    registry.check_discoverable(task)
    with mock.patch.object(registry, "get_task_module_names") as listed:
        registry.check_discoverable(task)
    assert not listed.called


def test_task_imported_during_django_setup_is_discoverable(package):
    """Workers also import whatever models or ready() import, but not modules loaded later."""
    source = "from django_leasequeue import task\n@task\ndef {}(): pass\n"
    package({"chores/__init__": "", "chores/early": source.format("a")})
    with mock.patch.object(registry, "modules_imported_during_setup", set()):
        with mock.patch.object(apps, "ready", False):
            early = importlib.import_module("chores.early")
        registry.check_discoverable(early.a.options)
        package({"chores/late": source.format("b")})
        late = importlib.import_module("chores.late")
        with pytest.raises(UndiscoverableTask):
            registry.check_discoverable(late.b.options)


def test_task_belongs_to_the_module_that_decorates_it(package, settings):
    """Importing that module registers the task, wherever its function is defined."""
    package(
        {
            "chores/__init__": "from django_leasequeue import task\n"
            "from chores_lib import work\nwork = task(work)\n",
            "chores_lib": "def work(): pass\n",
        }
    )
    settings.LEASEQUEUE = {"TASK_MODULES": ["chores"]}
    registry.check_discoverable(registry.resolve("chores_lib.work"))


def test_autodiscover_imports_tasks_of_apps():
    """Apps without a `tasks` module are skipped, and the test tasks are found."""
    registry.autodiscover()
    assert {"tests.tasks.add", "tests.tasks.fail"} <= set(registry.get_task_names())
    assert "django.contrib.auth.tasks" in registry.get_task_module_names()


def test_autodiscover_imports_packages_recursively(settings, package):
    source = "from django_leasequeue import task\n@task(name=__name__)\ndef f(): pass\n"
    package(
        {
            "chores/__init__": source,
            "chores/mail": source,
            "chores/deep/__init__": "",
            "chores/deep/er": source,
        }
    )
    settings.LEASEQUEUE = {"TASK_MODULES": ["chores"]}
    registry.autodiscover()
    names = [name for name in registry.get_task_names() if name.startswith("chores")]
    assert names == ["chores", "chores.deep.er", "chores.mail"]


@pytest.mark.parametrize("broken", ["chores/mail", "chores/deep/__init__"])
def test_autodiscover_raises_import_errors(settings, package, broken):
    """An import error in a task module isn't mistaken for a missing module and ignored."""
    package({"chores/__init__": "", broken: "import surely_not_installed"})
    settings.LEASEQUEUE = {"TASK_MODULES": ["chores"]}
    with pytest.raises(ModuleNotFoundError, match="surely_not_installed"):
        registry.autodiscover()


def test_autodiscover_raises_for_a_missing_module(settings):
    """A nonexistent module in TASK_MODULES is an error and isn't silently skipped."""
    settings.LEASEQUEUE = {"TASK_MODULES": ["surely_not_installed"]}
    with pytest.raises(ModuleNotFoundError):
        registry.autodiscover()


def test_resolve_imports_task_modules_on_demand(settings, package):
    """A web process has only imported the tasks that its own code uses."""
    source = "from django_leasequeue import task\n@task\ndef run(): pass\n"
    package({"chores/__init__": source})
    settings.LEASEQUEUE = {"TASK_MODULES": ["chores"]}
    assert registry.resolve("chores.run").name == "chores.run"
