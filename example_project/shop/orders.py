"""Order placement and payment handling, which dispatch the shop's jobs."""

from django.db import transaction
from shop.models import Order
from shop.tasks import book_stock, send_receipt


class CardDeclined(Exception):
    """The card was declined, so the order is rolled back."""


def place_order(email, product, quantity, *, card):
    """Store an order and its jobs in one transaction. On CardDeclined, neither is stored."""
    with transaction.atomic():
        order = Order.objects.create(email=email, product=product, quantity=quantity)
        book_stock.dispatch(order.pk)
        send_receipt.dispatch(order.pk)
        if card == "expired":
            raise CardDeclined(f"{order} can't be paid with this card.")
    return order


def payment_reported(order):
    """Handle a payment notification, which the provider may send more than once."""
    return send_receipt.dispatch(order.pk)
