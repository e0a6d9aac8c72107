"""Tasks that log a card number and fail."""

import asyncio
import logging

from django_leasequeue import task

SETTINGS = {"TASK_MODULES": [__name__], "LOG_RECORDS": 5}
logger = logging.getLogger(__name__)


@task(max_attempts=1)
def charge(order):
    logger.warning("Order %s: %s", order, "4242")
    raise ValueError("declined")


@task(max_attempts=1)
async def charge_async(order):
    await asyncio.to_thread(logger.warning, "Order %s: %s", order, "4242")
    raise ValueError("declined")
