"""Use the import recipe of docs/reference/recipes.md in a real browser."""

import pytest

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.manual import conftest
from tests.manual.import_recipe import install_import_recipe
from tests.support.helpers import eventually

manual = conftest.manual


@pytest.mark.slow
def test_progress_bar_follows_the_job(manual, visitor, tmp_path):
    install_import_recipe(manual("reference/recipes.md"), tmp_path)
    catalog = tmp_path / "catalog.csv"
    catalog.write_text("sku,name,price\nTEA-7,Sencha,5\nTEA-9,Mint tea,3\n")
    visitor.open("/sellers/1/import/")
    visitor.type("[type=file]", str(catalog))
    visitor.click("button")
    eventually(lambda: "pending" in visitor.text())

    visitor.run("window.realFetch = fetch; window.fetch = () => Promise.reject()")
    eventually(lambda: "Reconnecting" in visitor.text())
    run_jobs()
    visitor.run("window.fetch = realFetch")
    eventually(lambda: "succeeded: 2 of 2 rows" in visitor.text())
    assert visitor.run("return document.querySelector('progress').position") == 1
    visitor.assert_no_errors("progress")

    Job.objects.all().delete()
    visitor.run("poll()")
    eventually(lambda: "not available" in visitor.text())
