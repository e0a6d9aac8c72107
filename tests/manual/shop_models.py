"""The models of the shop in the manual's examples. shop.py loads them as `shop.models`."""

from uuid import uuid4

from django.db import models


class Seller(models.Model):
    name = models.CharField(max_length=100)
    webhook_url = models.URLField(blank=True)
    plan = models.CharField(max_length=20, default="free")

    def __str__(self):
        return self.name


class Product(models.Model):
    seller = models.ForeignKey(Seller, models.CASCADE, null=True)
    sku = models.CharField(max_length=40, unique=True)
    name = models.CharField(max_length=100)
    price = models.DecimalField(max_digits=8, decimal_places=2)
    stock = models.IntegerField(default=0)

    def __str__(self):
        return self.name


class Order(models.Model):
    email = models.EmailField()
    product = models.ForeignKey(Product, models.PROTECT)
    quantity = models.PositiveIntegerField(default=1)
    status = models.CharField(max_length=20, default="placed")
    payment_key = models.UUIDField(default=uuid4)
    charge_id = models.CharField(max_length=40, blank=True)
    receipt_sent_at = models.DateTimeField(null=True)

    def __str__(self):
        return f"Order {self.pk}"

    @property
    def total(self):
        return self.product.price * self.quantity
