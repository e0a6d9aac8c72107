"""Ordinary Celery tasks that know nothing about the bridge."""

from celery import shared_task


@shared_task
def add(x, y):
    return x + y


@shared_task
def echo(value):
    return value


@shared_task
def total(numbers):
    return sum(numbers)


@shared_task
def fail(*args):
    raise KeyError("sku", 7)


@shared_task(bind=True)
def retry_until(self, retries, **options):
    if self.request.retries < retries:
        raise self.retry(**options)
    return self.request.retries
