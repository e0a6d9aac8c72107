"""Run the examples in docs/guide/async.md."""

from unittest import mock

from asgiref.sync import async_to_sync

from django_leasequeue.testing import run_jobs


def test_shipped_orders_are_tracked(manual):
    page = manual("guide/async.md")
    page.run()
    page.shop.shipping.fetch_status = mock.AsyncMock(return_value="delivered")
    orders = page.shop.models.Order.objects
    shipped = orders.create(product_id=7, status="shipped")
    async_to_sync(page.shop.tracking.track_shipped_orders)()
    run_jobs()
    assert orders.get(status="delivered") == shipped
