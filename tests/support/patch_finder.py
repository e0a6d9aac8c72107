"""Find the package's code in the modules, classes and objects of others, and changed settings."""

import gc
import json
import sys
from contextlib import suppress
from copy import deepcopy
from functools import cache, partial
from importlib.util import find_spec
from types import FunctionType, MethodType, ModuleType

from django.conf import settings
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.functional import cached_property

# The manual's name for an object, by the name of one of its base classes.
OBJECT_NAMES = {
    "BaseDatabaseWrapper": "connection",
    "AbstractEventLoopPolicy": "policy",
    "ThreadPoolExecutor": "single_thread_executor",
    "Task": "task",
    "Backend": "backend",
}
PACKAGE = find_spec("django_leasequeue").submodule_search_locations[0]
_original_settings = {}


def save_settings():
    """Copy the settings. Call this before any app is loaded."""
    assert connections.settings  # This adds Django's defaults to DATABASES.
    _original_settings.update(deepcopy(_read_settings()))


def report(label):
    """Append the names of all patches to the file `patches`."""
    gc.unfreeze()
    gc.collect()
    instances = gc.get_objects()
    if label.startswith("after "):
        # The worker's threads, and with them their connections, may still be ending.
        instances = [
            one for one in instances if not issubclass(type(one), BaseDatabaseWrapper)
        ]
        instances += connections.all()
    names = {*_find_in_modules(), *_find_in_objects(instances), *_find_in_settings()}
    with open("patches", "a") as file:
        print(json.dumps([label, sorted(names)]), file=file)


def _read_settings():
    # override_settings() changes these two.
    names = set(filter(str.isupper, dir(settings))) - {"LEASEQUEUE", "SETTINGS_MODULE"}
    return {name: getattr(settings, name) for name in names}


def _find_in_settings():
    for name, value in _read_settings().items():
        if name not in _original_settings or value != _original_settings[name]:
            yield f"settings.{name}"


def _find_in_modules():
    for module_name, module in sys.modules.copy().items():
        # The project imports the package's names.
        is_project = module_name.partition(".")[0] in ("__main__", "shop", "tests")
        if is_project or _is_own_module(module_name) or type(module) is not ModuleType:
            continue
        for name, value in vars(module).copy().items():
            if _is_own_code(value):
                yield f"{module_name}.{name}"
            elif issubclass(type(value), type) and value.__module__ == module_name:
                for attribute, member in vars(value).items():
                    if _is_own_code(member):
                        yield f"{module_name}.{value.__name__}.{attribute}"


def _find_in_objects(instances):
    """Yield the methods that a single object has had replaced."""
    for instance in instances:
        kind = type(instance)
        if not _may_have_patches(kind):
            continue
        with suppress(AttributeError, TypeError):
            # vars() would evaluate a lazy object.
            attributes = dict(object.__getattribute__(instance, "__dict__"))
            for name, value in attributes.items():
                if _is_own_code(value) and callable(getattr(kind, name, None)):
                    yield f"{_get_object_name(kind)}.{name}"


@cache
def _may_have_patches(kind):
    if issubclass(kind, type | ModuleType) or _is_own_module(kind.__module__):
        return False
    # These decorate the package's own functions.
    return kind not in (type(cache(print)), cached_property)


def _get_object_name(kind):
    names = (OBJECT_NAMES.get(base.__name__) for base in kind.__mro__)
    return next(filter(None, names), kind.__name__)


def _is_own_code(value):
    kind = type(value)
    if kind is partial:
        return any(map(_is_own_code, [value.func, *value.args]))
    if kind in (MethodType, classmethod, staticmethod):
        return _is_own_code(value.__func__)
    if kind is property:
        return _is_own_code(value.fget)
    if kind is FunctionType:
        # wraps() changes __module__, and a child's entry point runs as __main__.
        return value.__code__.co_filename.startswith(PACKAGE)
    return _is_own_module((value if issubclass(kind, type) else kind).__module__)


def _is_own_module(name):
    return str(name).partition(".")[0] == "django_leasequeue"
