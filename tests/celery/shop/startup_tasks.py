"""A task module with the usual receivers of a Celery worker's start and end."""

import logging
import os
from contextvars import ContextVar

from celery import signals
from celery.utils.log import get_task_logger
from django.utils import timezone, translation

from tests.celery.shop.celery import app

shop, region = ContextVar("shop", default=None), ContextVar("region", default=None)
shop.set("books")


def show(*words):
    os.write(1, f"<<{' '.join(map(str, words))}>>\n".encode())


@signals.after_setup_logger.connect
@signals.after_setup_task_logger.connect
def change_format(logger, **kwargs):
    for handler in logger.handlers:
        handler.setFormatter(logging.Formatter(f"{logger.name}: %(message)s"))


@signals.worker_ready.connect
def send_first_tasks(sender, **kwargs):
    show("ready", sender.hostname)
    with sender.app.connection() as connection:
        for _ in range(2):
            sender.app.send_task(change_context.name, connection=connection)


@signals.worker_process_init.connect
def set_context(**kwargs):
    region.set(f"{shop.get()}-north")
    timezone.activate("Europe/Oslo")
    translation.activate("de")


@signals.worker_shutdown.connect
def show_shutdown(sender, **kwargs):
    show("shutdown", sender.hostname)


@app.task(shared=False)
def change_context():
    zone = timezone.get_current_timezone_name()
    show(shop.get(), region.get(), zone, translation.get_language())
    get_task_logger(__name__).info("Moving south.")
    region.set("south")
    timezone.activate("Africa/Cairo")
    translation.activate("fr")
    return "a secret"
