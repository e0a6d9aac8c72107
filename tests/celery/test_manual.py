"""Tests for starting a Celery task by hand."""

from datetime import timedelta
from enum import Enum
from io import StringIO
from uuid import UUID, uuid4

import pytest
from celery import signals
from django.core.management import CommandError, call_command

from django_leasequeue.contrib.celery import registration
from django_leasequeue.models import Job
from tests.celery.helpers import run_all

pytestmark = pytest.mark.django_db
DISPATCH = "/admin/leasequeue/job/dispatch/"
ADD = "tests.celery.shop.tasks.add"


def take_keywords(**kwargs):
    pass


def dispatch(*arguments):
    call_command("jobs", "dispatch", *arguments, stdout=StringIO(), stderr=StringIO())


def test_form_has_the_signature_of_the_celery_task(admin_client, celery_task):
    @celery_task(name="lookup", bind=True, autoretry_for=[OSError])
    def lookup(self, key: UUID, page: int = 1):
        """Look a key up."""
        return [key.int, page]

    registration.register("lookup")
    url = f"{DISPATCH}?task=lookup"
    html = admin_client.get(url).text
    assert "Look a key up." in html and "arg-page" in html and "arg-self" not in html
    admin_client.post(url, {"token": uuid4(), "arg-key": UUID(int=7), "priority": 50})
    job = Job.objects.get()
    assert (job.priority, job.dispatched_by) == (50, "admin: admin")
    run_all()
    assert lookup.AsyncResult(job.group.removeprefix("celery:")).get() == [7, 1]


def test_command_asks_only_for_types_that_celery_can_send(celery_task):
    colours = Enum("Colour", {"RED": "red"})

    @celery_task(name="paint", bind=True)
    def paint(self, colour: colours, wait: timedelta):
        pass

    registration.register("paint")
    with pytest.raises(CommandError, match=r"""^Argument 'colour' must be "red"\.$"""):
        dispatch("paint", "--args", '["pink", 60]')
    dispatch("paint", "--args", '["red", 60]')
    assert Job.objects.count() == 1


def test_task_without_a_docstring_has_no_summary(admin_client, celery_task):
    @celery_task(name="silent", bind=True)
    def run(self):
        pass

    registration.register("silent")
    assert admin_client.get(f"{DISPATCH}?task=silent").context["summary"] == ""


def test_eager_task_that_fails_keeps_its_job(settings):
    settings.LEASEQUEUE = settings.LEASEQUEUE | {"IMMEDIATE": "eager"}
    dispatch(ADD, "--args", '[1, "a"]')
    assert Job.objects.get().status == "failed"


def test_routes_and_signals_apply(configure, receive):
    configure(task_routes={ADD: {"queue": "sums"}})
    published = receive(signals.after_task_publish)
    dispatch(ADD, "--args", "[1, 2]")
    dispatch(ADD, "--args", "[1, 2]", "--queue", "mail", "--delay", "1h")
    routed, delayed = Job.objects.order_by("pk")
    assert (routed.queue, delayed.queue, len(published)) == ("sums", "mail", 2)
    assert delayed.why()[0].kind == "due_later"


def test_internal_tasks_and_those_that_opt_out_are_not_offered(
    admin_client, celery_task
):
    celery_task(name="wipe", leasequeue={"manual": False})(take_keywords)
    registration.register("wipe")
    html = admin_client.get(DISPATCH).text
    assert f"?task={ADD}" in html
    for name in ("wipe", "celery.map", "leasequeue_celery.send_periodic_task"):
        assert f"?task={name}" not in html
        with pytest.raises(CommandError, match="manual=False"):
            dispatch(name)


def test_refusals(celery_task, configure):
    celery_task(name="any")(take_keywords)
    celery_task(name="once", leasequeue={"dedup": "once"})(take_keywords)
    registration.register("any")
    registration.register("once")
    dispatch("once")
    for arguments, message in [
        (["once"], f"job {Job.objects.get().pk} holds"),
        ([ADD], r"add\(\w+, \w+\): missing"),
        (["any", "--kwargs", '{"__celery_body__": []}'], "is reserved"),
    ]:
        with pytest.raises(CommandError, match=message):
            dispatch(*arguments)
    configure(task_always_eager=True)
    with pytest.raises(CommandError, match="task_always_eager"):
        dispatch("any")
    assert Job.objects.count() == 1


def test_change_keeps_other_arguments_unless_they_are_encoded(celery_task):
    @celery_task(name="repeat", bind=True)
    def repeat(self, text, times):
        return len(text) * times

    plain = repeat.delay("ab", 2)
    Job.objects.all().change(kwargs={"times": 3})
    run_all()
    assert plain.get() == 6
    encoded = repeat.delay(b"ab", 2)
    with pytest.raises(ValueError, match="Pass both"):
        Job.objects.pending().change(kwargs={"times": 3})
    Job.objects.pending().change(args=["a", 3], kwargs={})
    run_all()
    assert encoded.get() == 3
