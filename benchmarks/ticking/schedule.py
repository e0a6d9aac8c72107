"""Creates Schedule rows for the benchmarks."""

from django.db import connection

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


def copy_schedule(schedule, count):
    """Insert `count` copies of a schedule, named "NAME:0" and so on, in one statement."""
    fields = [
        field for field in Schedule._meta.fields if field.name not in ("id", "name")
    ]
    columns = ", ".join(connection.ops.quote_name(field.column) for field in fields)
    digits = " UNION ALL ".join(f"SELECT {digit} AS n" for digit in range(10))
    places = range(len(str(count)))
    tables = ", ".join(f"({digits}) d{place}" for place in places)
    number = " + ".join(f"d{place}.n * {10**place}" for place in places)
    name = f"CONCAT(name, ':', {number})"
    if connection.vendor == "sqlite":
        name = f"name || ':' || ({number})"
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO leasequeue_schedule (name, {columns}) SELECT {name}, {columns} "
            f"FROM leasequeue_schedule, {tables} WHERE id = %s AND {number} < %s",
            [schedule.pk, count],
        )
