"""No job displays the arguments of another task."""

import json
from io import StringIO

import pytest
from celery import chain, chord, group
from django.core.management import call_command

from django_leasequeue import Concurrency
from django_leasequeue.contrib.celery import registration
from django_leasequeue.contrib.celery.beat.jobs import SENDER_TASK_NAME
from django_leasequeue.contrib.celery.messages import BODY_KEYWORD
from django_leasequeue.models import Job
from tests.admin.pages import JOBS, get_job_page, page, search_results
from tests.celery.helpers import get_job, run_all
from tests.celery.shop.tasks import add, echo, fail
from tests.support.live_limits import start

pytestmark = pytest.mark.django_db
SECRET = "k7Qx92mf"
CANVASES = {
    "chain": lambda send: chain(add.si(1, 2), send.si(SECRET)),
    "link": lambda send: add.si(1, 2).set(link=send.si(token=SECRET)),
    "link_error": lambda send: fail.si().on_error(send.si(SECRET)),
    "chord": lambda send: chord([add.si(1, 2), add.si(3, 4)], send.si(SECRET)),
    "group": lambda send: add.si(1, 2) | group(add.si(3, 4), send.si(SECRET)),
    "nested": lambda send: (
        add.si(1, 2)
        | chord([add.si(1, 2) | send.si(SECRET), add.si(3, 4)], add.si(5, 6))
    ),
    "map": lambda send: send.map([SECRET]),
    "starmap": lambda send: send.starmap([(SECRET,)]),
    "chunks": lambda send: send.chunks([(SECRET,)], 1),
}


def call(*args):
    output = StringIO()
    call_command("jobs", *map(str, args), stdout=output)
    return output.getvalue()


def get_shown(job):
    return json.loads(call("show", job.pk, "--json"))


def assert_hidden_everywhere(client):
    texts = [page(client, JOBS)]
    for job in Job.objects.all():
        texts += [call("show", job.pk), call("show", job.pk, "--json")]
        texts += [get_job_page(client, job), page(client, f"{JOBS}{job.pk}/modify/")]
        if BODY_KEYWORD in job.kwargs:
            start = job.kwargs[BODY_KEYWORD][0][:24]
            assert not any(start in text for text in texts)
    assert not any(SECRET in text for text in texts)
    assert not search_results(client, SECRET)


@pytest.mark.parametrize(
    ("canvas", "serializer"),
    [
        *((name, "json") for name in CANVASES),
        *((name, "pickle") for name in ("chain", "chord", "starmap")),
    ],
)
def test_canvas_hides_the_arguments_of_its_other_tasks(
    configure, celery_task, admin_client, monkeypatch, app, canvas, serializer
):
    configure(accept_content=["json", "pickle"], result_extended=True)
    received = []

    @celery_task(leasequeue={"redact": ["token"]})
    def send_link(token):
        received.append(token)

    for task in app.tasks.values():
        monkeypatch.setattr(task, "serializer", serializer)
        monkeypatch.setattr(task, "_exec_options", None)  # This caches the serializer.
    CANVASES[canvas](send_link).delay()
    assert (BODY_KEYWORD in Job.objects.earliest("pk").kwargs) == (serializer != "json")
    assert_hidden_everywhere(admin_client)
    run_all()
    assert received == [SECRET]
    assert_hidden_everywhere(admin_client)


def test_task_names_are_shown_in_their_order():
    first = add.si(1, 2).on_error(fail.si())
    chain(first, echo.si(1), group(add.si(1, 2), fail.si())).delay()
    shown = get_shown(Job.objects.get())["meta"]["celery"]
    assert shown["canvas"] == {
        "errbacks": [fail.name],
        "chain": [echo.name, add.name, fail.name],
    }
    assert shown["headers"]["argsrepr"] == "(1, 2)"


def test_unlock_job_names_the_body():
    chord([add.si(1, 2), add.si(3, 4)], echo.si(SECRET)).delay()
    job = Job.objects.get(task="celery.chord_unlock")
    assert get_shown(job)["args"] == [job.args[0], [echo.name]]


def test_hiding_the_items_of_a_map_keeps_its_result_and_its_error(celery_task):
    @celery_task
    def check(sku):
        if sku == "CUP-8":
            raise ValueError(f"The task refuses {sku}.")
        return sku

    check.map(["TEA-7"]).delay()
    check.map(["CUP-8"]).delay()
    run_all()
    succeeded, failed = map(get_shown, Job.objects.order_by("pk"))
    assert succeeded["kwargs"] == {"task": [check.name], "it": "[hidden]"}
    assert succeeded["result"] == ["TEA-7"]
    assert failed["errors"][-1]["message"] == "The task refuses CUP-8."


def test_serialized_job_shows_its_progress(configure):
    configure(accept_content=["json", "pickle"])
    job = get_job(add.apply_async([1, 2], serializer="pickle"))
    Job.objects.update(progress={"data": {"state": "PACKING"}})
    assert get_shown(job)["progress"] == {"data": {"state": "PACKING"}}


def test_sender_of_a_periodic_task_shows_only_its_name(admin_client):
    stored = {"task": echo.name, "args": [SECRET], "kwargs": {}, "options": {}}
    kwargs = {"name": "nightly", "stored": stored}
    job = Job.objects.dispatch(SENDER_TASK_NAME, kwargs=kwargs).job
    assert get_shown(job)["kwargs"] == {"name": "nightly", "stored": [echo.name]}
    assert_hidden_everywhere(admin_client)


def test_job_of_a_removed_task_hides_its_canvas_and_its_headers(admin_client):
    chain(echo.si(SECRET), echo.si(SECRET)).delay()
    Job.objects.update(task="shop.tasks.removed")
    assert_hidden_everywhere(admin_client)


def test_serialized_job_is_found_by_its_visible_arguments(configure, admin_client):
    configure(accept_content=["json", "pickle"])
    job = get_job(add.apply_async(["TEA-7"], {"y": "CUP-8"}, serializer="pickle"))
    for text in ("TEA-7", "CUP-8", "args.y:CUP-8"):
        assert list(search_results(admin_client, text)) == [job]


@pytest.mark.parametrize(
    "stored", [7, "{", "[]", {"canvas": 1}, {"canvas": "[1]"}, {"canvas": f'"{SECRET}'}]
)
def test_malformed_message_is_displayed_without_an_error(admin_client, stored):
    add.delay(1, 2)
    Job.objects.update(meta={"celery": stored, "own": "kept"})
    assert get_shown(Job.objects.get())["meta"]["own"] == "kept"
    assert_hidden_everywhere(admin_client)


@pytest.mark.parametrize(("queue", "serializer"), [(None, "json"), ("other", "pickle")])
@pytest.mark.parametrize(
    "call",
    [
        {"args": ("ann", SECRET), "argsrepr": "(ann, ***)"},
        {"args": ("ann",), "kwargs": {"password": SECRET}, "kwargsrepr": "{***}"},
        {"args": (SECRET, SECRET * 500), "argsrepr": "(...)"},
    ],
    ids=["args", "kwargs", "long"],
)
def test_own_repr_hides_the_arguments_of_a_call_and_of_its_retry(
    configure, celery_task, admin_client, call, queue, serializer
):
    configure(accept_content=["json", "pickle"])
    received = []

    @celery_task(bind=True, serializer=serializer)
    def create_account(self, name, password):
        received.append(password[: len(SECRET)])
        if not self.request.retries:
            raise self.retry(countdown=0, **({"queue": queue} if queue else {}))

    create_account.apply_async(**call)
    assert_hidden_everywhere(admin_client)
    run_all()
    assert received == [SECRET, SECRET]
    assert Job.objects.count() == (2 if queue else 1)
    assert_hidden_everywhere(admin_client)


def test_own_repr_keeps_the_keys_apart(celery_task, admin_client):
    @celery_task(leasequeue={"dedup": "account:{name}"})
    def create_account(name, password):
        pass

    for name in ("ann", "bob"):
        create_account.apply_async((name, SECRET), argsrepr="(...)")
    ids = Job.objects.values_list("dedup_id", flat=True)
    assert set(ids) == {"account:ann", "account:bob"}
    assert_hidden_everywhere(admin_client)


@pytest.mark.parametrize(
    ("old", "new", "started"),
    [(None, "account:{name}", 3), (None, "all", 1), ("a:{name}", "a:{name}", 2)],
)
def test_deploy_builds_no_key_from_hidden_arguments(
    celery_task, app, old, new, started
):
    def sync(name):
        pass

    task = celery_task(leasequeue={"concurrency": old and Concurrency(old, 5)})(sync)
    for name in ("ann", "ann", "bob"):
        task.apply_async((name,), argsrepr="(...)")
    del app.tasks[task.name]
    registration.get_task(celery_task(leasequeue={"concurrency": new})(sync).name)
    assert len(start()) == started


@pytest.mark.parametrize(
    "value", [(1, (2, 3)), {1: 2}, "x" * 5000], ids=["tuple", "dict", "long"]
)
def test_repr_of_celery_hides_nothing(value):
    assert BODY_KEYWORD not in get_job(echo.delay(value)).kwargs
