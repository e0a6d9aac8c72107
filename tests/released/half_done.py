"""Jobs that one version leaves half done, and that another version takes over.

Each process of tests/crash/test_released_steps.py calls one of the stages at the end. A
release runs the tasks as they were written for it, and today's package runs their rewrites.
"""

import json
import os
import threading
from contextlib import suppress
from datetime import date
from functools import partial
from importlib.util import find_spec
from io import StringIO
from uuid import UUID

from django.core.management import call_command
from django.db import connection, models

from django_leasequeue import task, testing
from django_leasequeue.backoff import Fixed
from django_leasequeue.models import Job

VERSION = os.environ["LEASEQUEUE_TEST_VERSION"]
# Up to 0.6.0, which lacks this migration, a loop was a `for` statement.
HAS_OLD_LOOPS = not find_spec("django_leasequeue.migrations.0046_repair_old_rows")
HOUR = 3600
WORDS = ["a", "b", "c"]
long_task = partial(task, takes_context=True, max_attempts=3, backoff=Fixed(HOUR))
# The jobs of the worker that is about to be killed meet here.
_kill_barrier = None


class Row(models.Model):
    word = models.CharField(max_length=100)

    class Meta:
        abstract = True
        app_label = "released"

    def __str__(self):
        return self.word


class NumberedRow(Row):
    id = models.AutoField(primary_key=True)


class UUIDRow(Row):
    id = models.UUIDField(primary_key=True)


class Call(Row):
    id = models.AutoField(primary_key=True)
    job_id = models.IntegerField()
    version = models.CharField(max_length=3)


SOURCES = {
    "strings": lambda: WORDS,
    "integers": NumberedRow.objects.all,
    "uuids": UUIDRow.objects.all,
    "instances": lambda: list(UUIDRow.objects.order_by("pk")),
    "dicts": lambda: [{"word": word} for word in WORDS],
    "dates": lambda: [date(2030, 1, day) for day in (3, 1, 2)],
    "range": lambda: range(3),
}


class Declined(Exception):
    pass


def call(context, word, failing=None):
    """Stand in for a service. If `word` is `failing`, its first call fails, noted with a "!"."""
    note = partial(Call.objects.create, job_id=context.job_id, version=VERSION)
    calls = Call.objects.filter(job_id=context.job_id)
    if word == failing and not calls.filter(word=f"{word}!").exists():
        note(word=f"{word}!")
        raise Declined(word)
    note(word=word)
    return word


def step(context, word, failing=None):
    return context.step(word, call, context, word, failing)


def sleep_and_call(context, word, at="b"):
    if word == at:
        context.sleep("pause", HOUR)
    call(context, word)


def die_or_call(context, word, at):
    if word == at and _kill_barrier:
        _kill_barrier.wait()
    call(context, word)


def each(context, name, items, function, **options):
    """Loop in the spelling of this version."""
    if HAS_OLD_LOOPS:
        for item in context.each(name, items, **options):
            function(item)
    else:
        context.each(name, items, function, **options)


# Steps


@long_task(queue="killed")
def kill_in_step(context):
    for word in WORDS:
        context.step(word, die_or_call, context, word, "b")


@long_task()
def fail_in_step(context):
    key = getattr(context, "idempotency_key", None)
    assert context.step("key", lambda: key) in (key, None)
    for word in WORDS:
        step(context, word, failing="b")


@task(queue="idle")
def follow_up():
    pass


@long_task()
def dispatch_in_step(context):
    dispatched = context.step("dispatch", follow_up.dispatch)
    step(context, "a")
    context.sleep("pause", HOUR)
    assert dispatched.job == Job.objects.get(queue="idle")
    step(context, "b")


# Caught errors


@long_task()
def fall_back(context):
    try:
        step(context, "charge", failing="charge")
    except Declined:
        step(context, "invoice")
    step(context, "ship", failing="ship")


@long_task()
def fall_back_to_loop(context):
    try:
        step(context, "charge", failing="charge")
    except Declined:
        # The second attempt fails before it gets back to the loop.
        if context.attempt == 2:
            raise OSError from None
        each(context, "words", WORDS, partial(call, context))
    step(context, "ship", failing="ship")


@long_task()
def raise_after_sleep(context, refunds):
    try:
        step(context, "charge", failing="charge")
    except Declined:
        if refunds:
            step(context, "refund")
        context.sleep("pause", HOUR)
        raise


# Sleeps and waits


@long_task()
def sleep(context):
    before = step(context, "a")
    context.sleep("pause", HOUR)
    step(context, f"after-{before}")


@long_task()
def wait(context):
    step(context, "ask")
    step(context, context.wait_for("answer", HOUR))


@long_task()
def time_out(context):
    from django_leasequeue.exceptions import SignalTimeout  # 0.1.0 lacks it.

    try:
        step(context, context.wait_for("answer", 0))
    except SignalTimeout:
        step(context, "remind")
    context.sleep("pause", HOUR)
    step(context, "end")


@long_task()
def wait_again(context):
    from django_leasequeue.exceptions import SignalTimeout

    with suppress(SignalTimeout):
        context.wait_for("answer", 0)
    step(context, "remind")
    context.sleep("pause", HOUR)
    step(context, context.wait_for("answer", HOUR))


# Loops whose body has become a function


@long_task(queue="stopped")
def stop_in_loop(context, source):
    words = {
        str(item): word for item, word in zip(SOURCES[source](), WORDS, strict=True)
    }
    each(context, "words", SOURCES[source](), lambda x: call(context, words[str(x)]))


@long_task(queue="killed")
def kill_in_loop(context):
    def handle(word):
        context.step(word, die_or_call, context, word, "c")

    each(context, "words", WORDS, handle)


@long_task()
def fail_in_loop(context, has_steps):
    handle = partial(step if has_steps else call, context, failing="b")
    each(context, "words", WORDS, handle)


@long_task()
def sleep_in_row(context):
    """The step takes its row out of the queryset, and the row must still be finished."""

    def handle(row):
        step(context, row.word)
        sleep_and_call(context, row.word.upper(), at="B")

    done = Call.objects.filter(job_id=context.job_id).values("word")
    each(context, "rows", NumberedRow.objects.exclude(word__in=done), handle)


@long_task()
def sleep_in_chunk(context):
    def handle(rows):
        word = step(context, "".join(map(str, rows)))
        sleep_and_call(context, word.upper(), at="AB")

    each(context, "rows", UUIDRow.objects.all(), handle, chunk_size=2)


@long_task()
async def sleep_in_async_loop(context):
    async def handle(word):
        if word == "b":
            await context.asleep("pause", HOUR)
        await context.astep(word, call, context, word)

    if HAS_OLD_LOOPS:
        async for word in context.aeach("words", WORDS):
            await handle(word)
    else:
        await context.aeach("words", WORDS, handle)


@long_task()
def sleep_after_loop(context):
    each(context, "words", WORDS, partial(call, context))
    context.sleep("pause", HOUR)
    step(context, "end")


@long_task()
def sleep_in_inner_loop(context):
    def handle(outer):
        words = [f"{outer}1", f"{outer}2"]
        each(context, outer, words, partial(sleep_and_call, context, at="b2"))

    context.step("all", each, context, "words", WORDS, handle)


@long_task()
def leave_by_error(context):
    try:
        each(context, "words", WORDS, partial(step, context, failing="b"))
    except Declined:
        step(context, "refund")
    context.sleep("pause", HOUR)
    step(context, "end")


@long_task()
def skip_failed_items(context):
    def call_or_skip(word):
        with suppress(Declined):
            call(context, word, failing="a")

    def handle(word):
        if word == "c":
            context.sleep("pause", HOUR)
        if HAS_OLD_LOOPS:
            with suppress(Declined):
                step(context, word, failing="a")
        else:
            context.step(word, call_or_skip, word)

    each(
        context,
        "words",
        WORDS,
        handle,
        **{"retry_failed": False} if HAS_OLD_LOOPS else {},
    )


# Loops that today's package can't continue


@long_task()
def retry_failed_items(context, options):
    if not HAS_OLD_LOOPS:
        return context.each("words", WORDS, partial(step, context))
    failed = []
    # Without `retry_failed`, a release guesses from this source that the items have failed.
    for word in context.each("words", WORDS, **options):
        try:
            step(context, word, failing="a")
        except Declined:
            failed.append(word)
    if failed:
        raise ValueError(failed)


@long_task()
def leave_by_break(context):
    if not HAS_OLD_LOOPS:
        return context.each("words", WORDS, partial(step, context))
    for word in context.each("words", WORDS):
        if step(context, word) == "b":
            break
    context.sleep("pause", HOUR)
    step(context, "end")


@long_task()
def rewrite_loop(context, rewrite):
    if HAS_OLD_LOOPS or rewrite == "none":
        for word in context.each("words", WORDS):
            sleep_and_call(context, word)
    elif rewrite == "renamed":
        context.each("letters", WORDS, partial(call, context))
    else:
        for word in WORDS:
            step(context, word)


# The stages


def leave_jobs(cases):
    """Run a job for each case until it is half done. See the test for the cases."""
    call_command("migrate", verbosity=0)
    with connection.schema_editor() as editor:
        for model in (NumberedRow, UUIDRow, Call):
            editor.create_model(model)
    for number, word in enumerate(WORDS, 1):
        NumberedRow.objects.create(word=word)
        UUIDRow.objects.create(id=UUID(int=number), word=word)
    jobs = {case: _dispatch(case) for case in cases}
    testing.run_jobs(queues="default", raises=False)
    for case, job in jobs.items():
        if case.endswith("cancelled"):
            job.cancel()
        elif case.endswith("answered"):
            assert job.signal("answer", "early")
        elif job.queue == "stopped":
            _run_until_shutdown(job)
    _kill_worker(Job.objects.filter(queue="killed").count())


def _dispatch(case):
    code, _, state = case.partition(", then ")
    name, _, arguments = code.partition(" ")
    options = {"max_attempts": 1} if state == "failed" else {}
    function = globals()[name].using(meta={"case": case}, **options)
    return function.dispatch(*json.loads(f"[{arguments}]")).job


def _run_until_shutdown(job):
    # run_jobs() would continue the released job at once.
    from django_leasequeue.testing.run_jobs import InlineWorker, QueueSelection

    worker = InlineWorker("default", QueueSelection.parse("stopped", ""))
    with testing.simulate_shutdown(after="words"):
        worker.run(worker.claim(job.pk))


def _kill_worker(count):
    """Start a worker, and end the process without cleanup while all its jobs are in a step."""
    global _kill_barrier
    _kill_barrier = threading.Barrier(count, action=lambda: os._exit(0))
    arguments = "--in-process", "--drain", "--queues=killed", f"--threads={count}"
    call_command("runjobs", *arguments)
    raise AssertionError("The worker wasn't killed.")


def finish_jobs(path):
    """Take over the jobs, and store the calls and the last error of each in a JSON file."""
    call_command("migrate", verbosity=0)
    Job.objects.filter(status="running").force_release()
    jobs = Job.objects.exclude(queue="idle")
    for job in jobs:
        assert all(map(str, [*job.timeline(), *job.why()]))
        call_command("jobs", "show", str(job.pk), stdout=StringIO())
        if job.meta["case"] == "wait":
            assert job.signal("answer", "yes")
    _retry_and_run(["failed", "cancelled"])
    # A retry by hand must not get a job past its refusal or its final error.
    _retry_and_run(["failed"])
    with open(path, "w") as file:
        json.dump({job.meta["case"]: _describe(job) for job in jobs.all()}, file)


def _retry_and_run(statuses):
    for job in Job.objects.filter(status__in=statuses):
        job.retry()
    testing.run_jobs(exclude="idle", through=12 * HOUR, raises=False)


def _describe(job):
    """Return the job's calls, with a "|" where the version changes, and how the job ended."""
    words, calls = [], Call.objects.filter(job_id=job.pk).order_by("pk")
    version = calls[0].version if calls else VERSION
    for made in calls:
        words += [made.word] if made.version == version else ["|", made.word]
        version = made.version
    error = job.errors[-1] if job.status == "failed" else None
    ending = f"{error['exception_class']}: {error['message']}" if error else job.status
    return " ".join(words), ending
