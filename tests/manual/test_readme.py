"""Run the README's examples. tests/crash/test_readme.py follows its commands."""

import pytest
from django.db import connections

from django_leasequeue.conf import conf
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.testing import run_jobs
from tests.support import documents

pytestmark = pytest.mark.django_db(transaction=True)


def test_quick_start(manual, capsys):
    page = manual("../README.md")
    *_, tasks, sign_up, _worker = page.blocks("Quick start")
    tasks.run()
    sign_up.run()
    job, user = Job.objects.get(), page.shell["user"]
    assert (job.queue, job.max_attempts) == ("mail", 5)
    assert (job.args, job.dedup_id) == ([user.pk], f"welcome:{user.pk}")
    run_jobs()
    assert "Welcome, ann!" in capsys.readouterr().out


def test_tour_dispatches_documented_jobs(manual):
    manual("../README.md").run("A short tour")
    indexed, charge = Job.objects.order_by("pk")
    assert (indexed.dedup_id, indexed.suppressed) == ("index:7", 1)
    assert indexed.status == Status.CANCELLED
    assert (charge.queue, charge.priority, charge.max_attempts) == ("payments", 20, 4)
    assert charge.run_at > charge.created_at


def test_tour_tasks_run(manual):
    page = manual("../README.md")
    page.blocks("A short tour")[0].run()
    tasks = page.shop.tasks
    tasks.charge_order.dispatch(42)
    tasks.index_product.dispatch(7)
    tasks.import_prices.dispatch(1, {"TEA-7": "5.00"})
    tasks.book_stock.dispatch(42)
    report = tasks.build_sales_report.dispatch().job
    run_jobs(through=10)
    key = str(page.shop.models.Order.objects.get().payment_key)
    page.shop.payments.charge.assert_called_once_with(9, idempotency_key=key)
    page.shop.search.update.assert_called_once()
    product = page.shop.models.Product.objects.get(pk=7)
    assert (product.price, product.stock) == (5, 98)
    report.refresh_from_db()
    assert report.result == {"orders": 1}


def test_settings_example(settings):
    example = documents.README.partition("`LEASEQUEUE = ")[2].partition("`")[0]
    settings.LEASEQUEUE = eval(example)
    assert conf.get_errors() == []
    assert conf.threads == 8
    assert (conf.lease("video"), conf.lease("mail")) == (3600, 300)


def test_sqlite_options_example(tmp_path):
    (snippet,) = documents.snippets(documents.SETTINGS)
    default = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db.sqlite3"}
    namespace = {"DATABASES": {"default": default}, "INSTALLED_APPS": []}
    exec(snippet.code, namespace)
    handler = type(connections)(namespace["DATABASES"])
    try:
        with handler["default"].cursor() as cursor:
            cursor.execute("PRAGMA journal_mode")
            assert cursor.fetchone() == ("wal",)
        assert handler["default"].transaction_mode == "IMMEDIATE"
    finally:
        handler.close_all()
