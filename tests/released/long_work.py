"""Jobs that one version leaves in a sleep, wait or loop, and another version continues.

The functions at the end are the stages of two tests in tests/crash/test_released.py.
"""

from collections import defaultdict
from datetime import date
from io import StringIO
from uuid import UUID

from django.core.management import call_command
from django.db import connection, models

from django_leasequeue import task
from django_leasequeue.exceptions import SignalTimeout
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs, simulate_shutdown
from django_leasequeue.testing.run_jobs import InlineWorker, QueueSelection

HOUR = 3600
WORDS = ["a", "b", "c"]
DATES = [date(2030, 1, day) for day in (3, 1, 2)]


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


class Note(Row):
    id = models.AutoField(primary_key=True)
    job_id = models.IntegerField()


SOURCES = {
    "integers": NumberedRow.objects.all,
    "uuids": UUIDRow.objects.all,
    "strings": lambda: WORDS,
    "dates": lambda: DATES,
    "instances": lambda: list(UUIDRow.objects.order_by("pk")),
    "dicts": lambda: [{"word": word} for word in WORDS],
    "range": lambda: range(3),
}


def _note(context, word):
    Note.objects.create(job_id=context.job_id, word=str(word))
    return str(word)


def _step(context, word):
    return context.step(str(word), _note, context, word)


@task(takes_context=True)
def sleep(context):
    before = _step(context, "before")
    context.sleep("pause", HOUR)
    _step(context, f"after {before}")


@task(takes_context=True)
def wait(context):
    _step(context, "ask")
    _step(context, context.wait_for("answer", HOUR))


@task(takes_context=True)
def time_out(context, waits_again=False):
    try:
        _step(context, f"in time: {context.wait_for('answer', 0)}")
    except SignalTimeout:
        _step(context, "remind")
        if waits_again:
            _step(context, context.wait_for("answer", HOUR))
    context.sleep("pause", HOUR)
    _step(context, "end")


@task(takes_context=True)
def loop_without_steps(context, source):
    for item in context.each("items", SOURCES[source]()):
        _note(context, item)


@task(takes_context=True)
def sleep_in_loop(context, source):
    for item in context.each("items", SOURCES[source]()):
        _step(context, item)
        if item == SOURCES[source]()[1]:
            context.sleep("pause", HOUR)
        _step(context, f"{item} done")


@task(takes_context=True)
def sleep_in_inner_loop(context):
    for outer in context.each("outer", UUIDRow.objects.all()):
        for inner in context.each(f"inner:{outer}", WORDS):
            if _step(context, f"{outer}{inner}") == "bb":
                context.sleep("pause", HOUR)


@task(takes_context=True)
def sleep_after_loop(context, source, last=None):
    for item in context.each("items", SOURCES[source]()):
        if _step(context, item) == last:
            break
    context.sleep("pause", HOUR)
    _step(context, f"found {item}" if last else "end")


@task(takes_context=True)
def sleep_in_chunk(context, source):
    for chunk in context.each("items", SOURCES[source](), chunk_size=2):
        if _step(context, "".join(map(str, chunk))) == "c":
            context.sleep("pause", HOUR)


@task(takes_context=True)
def catch_error(context):
    try:
        _step(context, f"charged {context.step('charge', int, 'declined')}")
    except ValueError:
        _step(context, "invoice")
    context.sleep("pause", HOUR)
    _step(context, "end")


@task(queue="idle")
def follow_up():
    pass


@task(takes_context=True)
def dispatch_in_step(context):
    dispatched = context.step("dispatch", follow_up.dispatch)
    context.sleep("pause", HOUR)
    _step(context, hasattr(dispatched, "job"))


@task(takes_context=True)
def return_unstorable(context):
    result = context.step("connect", lambda: _note(context, "connect") and object())
    context.sleep("pause", HOUR)
    _step(context, f"got {result}")


def _create_tables():
    call_command("migrate", verbosity=0)
    with connection.schema_editor() as editor:
        for model in (NumberedRow, UUIDRow, Note):
            editor.create_model(model)
    for number, word in enumerate(WORDS, 1):
        NumberedRow.objects.create(word=word)
        UUIDRow.objects.create(id=UUID(int=number), word=word)


def _dispatch(expected_notes, function, *args, **options):
    options["meta"] = {"expected": expected_notes}
    return function.using(**options).dispatch(*args).job


def _run_jobs(through=0):
    return run_jobs(exclude="idle", through=through, raises=False)


def _read_jobs():
    """Yield each job with its notes and its expected notes, after showing it in every way."""
    notes = defaultdict(list)
    for note in Note.objects.order_by("pk"):
        notes[note.job_id].append(note.word)
    for job in Job.objects.exclude(queue="idle"):
        assert all(map(str, [*job.timeline(), *job.why()]))
        call_command("jobs", "show", str(job.pk), stdout=StringIO())
        yield job, notes[job.pk], job.meta["expected"]


def _dispatch_common_jobs():
    for source, get_items in SOURCES.items():
        words = list(map(str, get_items()))
        job = _dispatch(words, loop_without_steps, source, queue="deployed")
        # run_jobs() would continue the released job at once.
        worker = InlineWorker("default", QueueSelection.parse("deployed", ""))
        with simulate_shutdown(after="items"):
            worker.run(worker.claim(job.pk))
        expected = [text for word in words for text in (word, f"{word} done")]
        _dispatch(expected, sleep_in_loop, source)
    _dispatch([a + b for a in WORDS for b in WORDS], sleep_in_inner_loop)
    for source in ("uuids", "strings"):
        _dispatch([*WORDS, "end"], sleep_after_loop, source)
        _dispatch(["a", "b", "found b"], sleep_after_loop, source, "b")
    _dispatch(["before", "after before"], sleep)
    _dispatch(["ask", "yes"], wait)
    _dispatch(["remind", "end"], time_out)
    _dispatch(["invoice", "end"], catch_error)


def _send_answers():
    for job in Job.objects.filter(task__in=[wait.name, time_out.name]):
        assert job.signal("answer", "yes")


def pause_old_jobs():
    _create_tables()
    _dispatch_common_jobs()
    assert {run.word for run in run_jobs(queues="default")} == {"snoozed"}


def finish_old_jobs():
    call_command("migrate", verbosity=0)
    assert all(job.status == "pending" for job, *_ in _read_jobs())
    _send_answers()
    _check_jobs_finish()


def pause_new_jobs():
    _create_tables()
    _dispatch_common_jobs()
    for source in ("integers", "uuids", "strings"):
        _dispatch(["ab", "c"], sleep_in_chunk, source)
    _dispatch(["remind", "yes", "end"], time_out, True)
    _dispatch(["True"], dispatch_in_step)
    _dispatch(["connect"], return_unstorable)
    run_jobs(queues="default", raises=False)
    _send_answers()
    Job.objects.filter(status="failed", task=return_unstorable.name).resume(
        keep_steps=True
    )


def try_new_jobs():
    """Run the jobs in the old version, which may refuse a job but must do no wrong work."""
    assert all(job.status == "pending" for job, *_ in _read_jobs())
    _run_jobs(through=3 * HOUR)
    wrong = [
        (job.task, job.args, notes)
        for job, notes, expected in _read_jobs()
        if notes != (expected[: len(notes)] if job.status == "failed" else expected)
    ]
    assert not wrong, wrong


def finish_refused_jobs():
    Job.objects.filter(task=return_unstorable.name).remove()
    Job.objects.filter(status="failed").resume(keep_steps=True)
    _check_jobs_finish()
    assert Job.objects.filter(queue="idle").count() == 1


def _check_jobs_finish():
    _run_jobs(through=6 * HOUR)
    wrong = [
        (job.task, job.args, notes, job.errors)
        for job, notes, expected in _read_jobs()
        if (job.status, notes) != ("succeeded", expected)
    ]
    assert not wrong, wrong
