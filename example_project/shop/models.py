"""The shop's products and orders, and the records that its tasks update."""

from django.db import models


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


class SalesReport(models.Model):
    # The number of runs that started, including failed ones.
    tries = models.PositiveIntegerField(default=0)
    text = models.TextField(blank=True)

    def __str__(self):
        return f"Sales report {self.pk}"


class Stocktake(models.Model):
    """A count of the shelves. The row stores the progress, so that a new run can resume."""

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
