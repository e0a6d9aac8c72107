"""Install the app `shop`, in which the manual's examples run, for the length of one test."""

import linecache
import sys
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from unittest import mock

from django.apps import AppConfig, apps
from django.core.management.color import no_style
from django.db import connection

from django_leasequeue.tasks import registry


class Declined(Exception):
    pass


@contextmanager
def install_shop(directory):
    """Yield the package `shop`, with its tables, a few rows and mocks of outside services.

    Only the tasks that the test defines are registered meanwhile.
    """
    # Task modules that were first imported inside the block would lose their tasks.
    registry.autodiscover()
    shop = sys.modules["shop"] = module_from_spec(ModuleSpec("shop", None))
    shop.__path__ = [str(directory / "shop")]
    for name in ("payments", "search", "shipping"):
        setattr(shop, name, mock.Mock(name=name))
    shop.payments.charge.return_value = "ch_1001"
    shop.payments.Declined = Declined
    shop.payments.send_invoice.return_value = None
    shop.payments.refund.return_value = shop.search.update.return_value = None
    shop.shipping.create_label.return_value = "label_2001"
    # Overriding INSTALLED_APPS would call ready() of every other app again.
    config = AppConfig("shop", shop)
    # The Celery tests have an app with this label, which must not share these models.
    apps.all_models["shop"] = {}
    config.apps, config.models = apps, apps.all_models["shop"]
    try:
        with (
            mock.patch.object(
                apps, "app_configs", {**apps.app_configs, "shop": config}
            ),
            mock.patch.object(registry, "_tasks_by_name", {}),
        ):
            models = Path(__file__).with_name("shop_models.py").read_text()
            append_to_module("models", models)
            _create_rows(shop.models)
            yield shop
    finally:
        for name in [name for name in sys.modules if name.split(".")[0] == "shop"]:
            del sys.modules[name]
        with connection.schema_editor() as editor:
            for model in reversed(apps.all_models.pop("shop").values()):
                editor.delete_model(model)
        apps.clear_cache()


def append_to_module(name, code):
    """Run `code` as if it were added to shop/<name>.py, and create the tables of new models."""
    shop = sys.modules["shop"]
    path = Path(shop.__path__[0]) / f"{name}.py"
    if not path.exists():
        path.parent.mkdir(exist_ok=True)
        path.touch()
        module = module_from_spec(spec_from_file_location(f"shop.{name}", path))
        sys.modules[module.__name__] = module
        setattr(shop, name, module)
    module = getattr(shop, name)
    # A new spec counts as a reload, which lets a page redefine a task.
    module.__spec__ = spec_from_file_location(module.__name__, path)
    # The file provides the lines of tracebacks.
    earlier = path.read_text()
    path.write_text(earlier + code)
    linecache.checkcache(str(path))
    models = apps.all_models["shop"]
    count = len(models)
    exec(compile("\n" * earlier.count("\n") + code, path, "exec"), vars(module))
    if added := list(models.values())[count:]:
        with connection.schema_editor() as editor:
            for model in added:
                editor.create_model(model)


def _create_rows(models):
    seller = models.Seller.objects.create(name="Tea House")
    models.Seller.objects.create(name="Book Nook")
    for pk, name, price in [(7, "Green tea", "4.50"), (8, "Black tea", "3.90")]:
        models.Product.objects.create(
            pk=pk, seller=seller, sku=f"TEA-{pk}", name=name, price=price, stock=100
        )
    models.Order.objects.create(
        pk=42, email="ann@example.com", product_id=7, quantity=2
    )
    with connection.cursor() as cursor:
        for sql in connection.ops.sequence_reset_sql(
            no_style(), [models.Product, models.Order]
        ):
            cursor.execute(sql)
