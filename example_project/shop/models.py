"""The shop's products and orders, and the records that its tasks update."""

from datetime import timedelta

from django.db import models, transaction
from django.db.models import F


class Product(models.Model):
    name = models.CharField(max_length=100)
    price = models.DecimalField(max_digits=8, decimal_places=2)
    stock = models.IntegerField()

    class Meta:
        ordering = ["name"]

    def __str__(self):
        return self.name


class Order(models.Model):
    email = models.EmailField()
    product = models.ForeignKey(Product, models.PROTECT)
    quantity = models.PositiveIntegerField()
    # How many times the stock was booked and a receipt was sent. Both should end up as 1.
    bookings = models.PositiveIntegerField(default=0)
    receipts = models.PositiveIntegerField(default=0)

    class Meta:
        ordering = ["-pk"]

    def __str__(self):
        return f"Order {self.pk}"


class WholesaleOrder(models.Model):
    """A large order, which the staff must approve. One job takes it through all statuses."""

    class Status(models.TextChoices):
        PLACED = "placed"
        RESERVED = "reserved"
        DECLINED = "declined"
        EXPIRED = "expired"
        SHIPPED = "shipped"
        CLOSED = "closed"

    email = models.EmailField()
    product = models.ForeignKey(Product, models.PROTECT)
    quantity = models.PositiveIntegerField()
    return_period = models.DurationField(default=timedelta(days=14))
    status = models.CharField(max_length=10, choices=Status, default=Status.PLACED)
    approved = models.BooleanField(null=True)
    decided_by = models.CharField(max_length=150, blank=True)
    # SET_NULL lets the queue remove the finished job when its retention ends.
    job = models.ForeignKey(
        "leasequeue.Job", models.SET_NULL, null=True, related_name="+"
    )

    class Meta:
        ordering = ["-pk"]

    def __str__(self):
        return f"Wholesale order {self.pk}"

    def reserve(self):
        self._change_status(self.Status.PLACED, self.Status.RESERVED, -self.quantity)

    def decline(self):
        self._change_status(self.Status.RESERVED, self.Status.DECLINED, self.quantity)

    def expire(self):
        self._change_status(self.Status.RESERVED, self.Status.EXPIRED, self.quantity)

    def ship(self):
        self._change_status(self.Status.RESERVED, self.Status.SHIPPED)

    def close(self):
        self._change_status(self.Status.SHIPPED, self.Status.CLOSED)

    @transaction.atomic
    def _change_status(self, old, new, stock_change=0):
        # A step runs again if its worker dies before recording it. The filter on the old
        # status keeps that run from changing the stock twice.
        if WholesaleOrder.objects.filter(pk=self.pk, status=old).update(status=new):
            Product.objects.filter(pk=self.product_id).update(
                stock=F("stock") + stock_change
            )


class SalesReport(models.Model):
    # The number of runs that started, including failed ones.
    tries = models.PositiveIntegerField(default=0)
    text = models.TextField(blank=True)

    def __str__(self):
        return f"Sales report {self.pk}"


class Stocktake(models.Model):
    """A count of the shelves."""

    shelves = models.PositiveIntegerField(default=12)
    counted = models.PositiveIntegerField(default=0)
    # Counting pauses after this many shelves, so that the demo can kill the worker.
    # NULL never pauses.
    blocked_after = models.PositiveIntegerField(null=True, blank=True)
    # The number of runs that started, and the process ID of the latest run.
    tries = models.PositiveIntegerField(default=0)
    pid = models.PositiveIntegerField(null=True, blank=True)

    def __str__(self):
        return f"Stocktake {self.pk}"
