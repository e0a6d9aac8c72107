"""Run the examples in docs/async.md, with a mock in place of httpx."""

import sys
from unittest import mock

from asgiref.sync import async_to_sync

from django_leasequeue.testing import run_jobs


def test_examples(manual, monkeypatch):
    httpx = mock.MagicMock()
    post = httpx.AsyncClient().__aenter__.return_value.post
    post.return_value = mock.Mock(status_code=200)
    monkeypatch.setitem(sys.modules, "httpx", httpx)
    page = manual("async.md")
    url = "https://example.com/orders"
    page.shop.models.Seller.objects.update(webhook_url=url)
    page.run()
    payload = {"order": 42, "sku": "TEA-7", "quantity": 2}
    post.assert_awaited_once_with(url, json=payload)

    assert async_to_sync(page.shop.views.resend_webhook)(None, 42).status_code == 202
    page.shop.tasks.index_product.dispatch(7)
    run_jobs()
    assert post.await_count == 2
    page.shop.search.update.assert_called_once_with(
        "TEA-7", name="Green tea", price=4.5
    )
