"""Run the examples in docs/reference/async.md, with a mock in place of httpx."""

import sys
from unittest import mock

from asgiref.sync import async_to_sync

from django_leasequeue.testing import run_jobs


def test_examples(manual, monkeypatch, settings, rf, admin_user):
    settings.WEBHOOK_PROXY = None
    httpx = mock.MagicMock()
    stream = httpx.AsyncClient().__aenter__.return_value.stream = mock.MagicMock()
    stream.return_value.__aenter__.return_value = mock.Mock(status_code=200)
    monkeypatch.setitem(sys.modules, "httpx", httpx)
    page = manual("reference/async.md")
    url = "https://example.com/orders"
    page.shop.models.Seller.objects.update(webhook_url=url)
    for block in page.blocks():
        # tests/crash/test_async_pool.py runs this recipe, which needs PostgreSQL.
        if "Many jobs on few connections" not in block.headings:
            block.run()
    payload = {"order": 42, "sku": "TEA-7", "quantity": 2}
    stream.assert_called_once_with("POST", url, json=payload)

    view, request = async_to_sync(page.shop.views.resend_webhook), rf.post("/")
    request.auser = mock.AsyncMock(return_value=admin_user)
    assert view(rf.get("/"), 42).status_code == 405
    assert view(request, 42).status_code == 202
    page.shop.tasks.index_product.dispatch(7)
    run_jobs()
    assert stream.call_count == 2
    page.shop.search.update.assert_called_once_with(
        "TEA-7", name="Green tea", price=4.5
    )
