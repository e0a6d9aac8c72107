"""Data that a release's Celery bridge leaves, and what today's bridge must make of it."""

from celery import Celery, group
from django.core.management import call_command
from django.db import connection

from tests.released import tasks
from tests.support.databases.catalog import read_catalog

app = Celery(broker="leasequeue://", backend="leasequeue://")


@app.task
def note(word, path):
    return tasks.note(path, word)


def drain():
    call_command("runjobs", "--drain", "--in-process")


def fill(path):
    call_command("migrate", verbosity=0)
    members = [note.s(word, path) for word in "ab"]
    group(members).apply_async(task_id="group").save()
    drain()
    (note.s("chained", path) | note.s(path).set(task_id="last")).delay()
    note.delay("revoked", path).revoke()


def read_table_definition():
    return {
        aspect: value
        for (table, aspect), value in read_catalog(connection).items()
        if table == "leasequeue_celery_record" and aspect != "rows"
    }


def check(path):
    released = read_table_definition()
    call_command("migrate", verbosity=0)
    drain()
    assert app.GroupResult.restore("group").get(timeout=60) == ["a", "b"]
    assert app.AsyncResult("last").get(timeout=60) == "chained"
    for target in ("zero", "0001"):
        call_command("migrate", "leasequeue_celery", target, verbosity=0)
    assert released and read_table_definition() == released
