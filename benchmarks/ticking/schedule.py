"""Creates the schedule of the stress tests."""

from django_leasequeue import every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Schedule


def create_every_second(task, args):
    """Create a schedule that fires every second and catches up on missed ticks."""
    rule = every(
        seconds=1, missed="all", cap=1000, overlap="allow", name="s", args=args
    )
    now = {name: DatabaseNow() for name in ("created_at", "since", "next_tick")}
    Schedule.objects.create(name="s", **rule.columns(task), **now)
