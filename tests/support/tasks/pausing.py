"""Tasks that pause their own queue on their first run, as after an HTTP 429."""

from django_leasequeue import Snooze, task
from django_leasequeue.models import Queue


@task(takes_context=True)
def throttled(context, seconds):
    if context.fence[1] == 1:
        Queue.objects.pause(context.queue, until=seconds)
        raise Snooze(0)


@task(takes_context=True)
async def throttled_async(context, seconds):
    if context.fence[1] == 1:
        await Queue.objects.apause(context.queue, until=seconds)
        raise Snooze(0)


def pause_queue(ended):
    Queue.objects.pause(ended.queue, until=3600)


@task(atomic=True, timeout=20, max_attempts=2, on_retry=pause_queue)
def throttled_atomic():
    Queue.objects.pause("rolled-back", until=3600)
    raise ConnectionError("429")
