"""`manage.py resumequeue NAME`: let the jobs of a paused queue start again."""

from typing import Any

from django_leasequeue.management.commands.pausequeue import QueueCommand


class Command(QueueCommand):
    """Resume a paused queue."""

    help = (
        "Resumes a paused queue and wakes idle workers. Exits with 0 if the queue is now "
        "active (or already was), otherwise with 1."
    )

    def pause_or_resume_queue(
        self, queues: Any, name: str, by: str, arguments: dict[str, Any]
    ) -> str:
        if queues.resume(name, by=by):
            return f"Resumed queue {name!r}."
        return f"Queue {name!r} was not paused."
