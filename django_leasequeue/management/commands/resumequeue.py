"""`manage.py resumequeue NAME`: let the jobs of a paused queue start again."""

from typing import Any

from django.core.management.base import CommandError

from django_leasequeue import db
from django_leasequeue.management.commands.pausequeue import QueueCommand


class Command(QueueCommand):
    """Resume a paused queue."""

    help = (
        "Resumes a paused queue and wakes idle workers. Exits with 0 if the queue is now "
        "active (or already was), otherwise with 1. --all ends only the pause of all "
        "queues, so queues that were paused by name stay paused."
    )

    def pause_or_resume_queue(
        self, queues: Any, name: str, by: str, arguments: dict[str, Any]
    ) -> str:
        changed = queues.resume(name, by=by)
        paused = list(queues.paused().values_list("name", flat=True))
        if name == db.GLOBAL_PAUSE:
            text = "Ended the" if changed else "There was no"
            rest = f" Still paused by name: {', '.join(paused)}." if paused else ""
            return f"{text} pause of all queues.{rest}"
        if db.GLOBAL_PAUSE in paused:
            raise CommandError(
                f"Queue {name!r} now has no pause of its own, but all queues are paused "
                "until you run 'manage.py resumequeue --all'."
            )
        if changed:
            return f"Resumed queue {name!r}."
        return f"Queue {name!r} was not paused."
