"""Tasks for the tests of django_leasequeue.testing in tests/database/testing/test_testing.py."""

from django.db import connection, transaction

from django_leasequeue import Retry, Snooze, task
from django_leasequeue.backoff import Fixed
from tests.models import Effect

SETTINGS = {"TASK_MODULES": ["tests.support.tasks.testing_tasks"]}
CALLS = []


@task
def note(label, other="x"):
    CALLS.append(label)
    return [label, other]


@task
async def note_async(label):
    CALLS.append(label)
    return label


@task(max_attempts=3, backoff=Fixed(600))
def succeed_on_third_attempt(label):
    CALLS.append(label)
    if CALLS.count(label) < 3:
        raise ConnectionError(label)
    return CALLS.count(label)


@task
def dispatch_at_commit(label):
    with transaction.atomic():
        transaction.on_commit(lambda: note.dispatch(label))
    try:
        with transaction.atomic():
            transaction.on_commit(lambda: note.dispatch("never"))
            raise OSError
    except OSError:
        pass


@task
def fail(label):
    raise ValueError(label)


@task
def break_transaction(label):
    """Fail with an IntegrityError, which breaks the enclosing transaction."""
    CALLS.append(label)
    transaction.on_commit(lambda: CALLS.append("on commit"))
    first = Effect.objects.create(name=label)
    Effect.objects.create(pk=first.pk, name=label)


@task
def break_transaction_with_raw_sql(label):
    """Fail with a database error in raw SQL, so that Django doesn't mark the
    transaction as broken.
    """
    CALLS.append(label)
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1 FROM no_such_table")


@task(atomic=True, timeout=10)
def break_atomic_transaction(label):
    """Fail with an IntegrityError inside the transaction of an atomic task."""
    break_transaction(label)


@task
def close_connection(label):
    connection.close()
    CALLS.append(label)


@task
def snooze_once(label):
    CALLS.append(label)
    if CALLS.count(label) == 1:
        raise Snooze(3600)


@task(max_attempts=2)
def retry(label):
    raise Retry(delay=5)


@task
def dispatch_more(number):
    CALLS.append(number)
    if number:
        dispatch_more.dispatch(number - 1)


@task(takes_context=True)
def two_steps(context, label):
    first = context.step("first", make_effect, f"{label}-1")
    context.progress(1, 2, "half")
    return [
        first,
        context.step("second", make_effect, f"{label}-2"),
        context.recoveries,
    ]


@task(takes_context=True)
async def two_steps_async(context, label):
    first = await context.astep("first", make_effect, f"{label}-1")
    return [first, await context.astep("second", make_effect, f"{label}-2")]


@task(takes_context=True)
def create_effect_after_check(context, label):
    CALLS.append((label, context.lease_lost))
    context.check()
    Effect.objects.create(name=label, pid=0)


@task
def create_effect_on_every_run(name):
    make_effect(name)


@task
def create_effect_once(name):
    Effect.objects.get_or_create(name=name, defaults={"pid": 0})


@task(atomic=True, timeout=60)
def create_effect_atomically(name):
    make_effect(name)


def make_effect(name):
    return Effect.objects.create(name=name, pid=0).name
