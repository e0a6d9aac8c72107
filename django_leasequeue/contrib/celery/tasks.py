"""Find and register the project's Celery tasks.

Workers, the system checks and the admin import this module like any app's `tasks`.
"""

from contextlib import ExitStack

from celery import Celery, signals
from django.conf import settings
from django.template import engines
from django.urls import get_resolver

from django_leasequeue.contrib.celery import beat, control, registration
from django_leasequeue.contrib.celery.beat.database_scheduler import RowPoller
from django_leasequeue.contrib.celery.beat.jobs import SENDER_TASK_NAME
from django_leasequeue.contrib.celery.conf import get_app
from django_leasequeue.contrib.celery.versions import explain_missing_names
from django_leasequeue.extensions import (
    add_relay_task,
    add_schedule_poller,
    get_setting,
    register_task,
)


def import_celery_tasks(app: Celery) -> None:
    """Import the modules that a Celery worker imports when it starts."""
    with explain_missing_names():
        fixups = app._fixups
    with ExitStack() as stack:
        # Celery's Django fixup would call django.setup() again, which reconfigures
        # logging, and run the system checks, which import this module.
        for fixup in filter(None, fixups):
            receiver = getattr(fixup, "on_import_modules", None)
            for sender in (app, None) if receiver else ():
                if signals.import_modules.disconnect(receiver, sender=sender):
                    stack.callback(
                        signals.import_modules.connect, receiver, sender=sender
                    )
        app.loader.init_worker()
    # Through those checks, a Celery worker also finds tasks in views and template tags.
    if getattr(settings, "ROOT_URLCONF", None):
        _ = get_resolver().url_patterns
    engines.all()
    app.finalize(auto=True)


def register_celery_tasks() -> None:
    """Register a counterpart for each task of the project's Celery app, with its schedules."""
    app = get_app()
    import_celery_tasks(app)
    schedules = beat.get_schedules(app)
    for name in list(app.tasks):
        registration.register(name, schedules.get(name, ()))
    register_task(
        beat.send_periodic_task,
        module=registration.TASK_MODULE,
        name=SENDER_TASK_NAME,
        schedule=schedules.get(SENDER_TASK_NAME, ()),
        # A second run could send the task twice.
        max_attempts=1,
        max_recoveries=0,
        manual=False,
    )
    add_relay_task(SENDER_TASK_NAME, beat.get_sent_task_name)
    register_task(
        control.announce_jobs,
        module=registration.TASK_MODULE,
        name=control.ANNOUNCER_TASK_NAME,
        queue=app.conf.task_default_queue,
        manual=False,
    )


if get_setting("CELERY_APP") is not None:
    register_celery_tasks()
    if get_setting("CELERY_DATABASE_SCHEDULER"):
        add_schedule_poller(RowPoller(get_app()))
