"""Sending a Celery task: the ways to call it, their options, routes and priorities."""

from datetime import UTC, datetime, timedelta
from uuid import uuid4
from zoneinfo import ZoneInfo

import pytest
from celery import signature
from django.core.exceptions import ImproperlyConfigured
from kombu import Exchange, Queue
from kombu.common import Broadcast

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.celery.helpers import get_delay, get_job, run_all
from tests.celery.shop.tasks import add, echo

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db,
    pytest.mark.filterwarnings(r"ignore:\s*The '(queue|priority)' task attribute"),
]


def test_delay_stores_a_job_under_the_name_of_the_task():
    result = add.delay(1, y=2)

    job = Job.objects.get()
    assert (job.task, job.args, job.kwargs) == (add.name, [1], {"y": 2})
    assert (job.queue, job.group) == ("celery", f"celery:{result.id}")
    assert result.state == "PENDING"
    run_jobs()
    assert result.get() == Job.objects.get().result == 3


def test_send_task_and_signatures_send_by_name(app):
    results = [app.send_task(add.name, (1, 2)), signature(add.name, (3,)).delay(4)]
    run_jobs()
    assert [result.get() for result in results] == [3, 7]


def test_send_task_accepts_a_name_that_only_the_workers_know(app, celery_task):
    result = app.send_task("reports.build", (2,), queue="reports")
    celery_task(name="reports.build")(_double)

    run_jobs()
    assert (result.get(), get_job(result).queue) == (4, "reports")


def _double(number):
    return 2 * number


def test_unknown_task_waits_for_a_deploy_and_then_fails(app, celery_task):
    result = app.send_task("reports.missing")

    assert run_all(through=0) == ["to be retried"]
    assert result.state == "PENDING"
    run_all()
    assert type(result.result).__name__ == "NotRegistered"


def test_crashes_still_count_after_waiting_for_a_deploy(app, celery_task):
    app.send_task("reports.missing")
    Job.objects.update(recoveries=2, lost_alone=1)
    assert len(run_all(through=0)) == 1
    assert Job.objects.values_list("recoveries", "lost_alone").get() == (2, 1)


def test_interrupted_task_does_not_run_again_after_waiting_for_a_deploy(
    app, celery_task
):
    result = app.send_task("reports.double", [2])
    Job.objects.update(redelivered=True)
    assert run_all(through=0) == ["to be retried"]

    celery_task(name="reports.double")(_double)
    assert run_all() == ["failed"]
    assert type(result.result).__name__ == "WorkerLostError"

    Job.objects.get().resume(keep_steps=True)
    assert run_all() == ["succeeded"]


def test_wrong_arguments_are_refused_by_celery():
    with pytest.raises(TypeError, match="missing 1 required"):
        add.delay(1)
    assert not Job.objects.exists()


def test_job_that_celery_did_not_send_runs_with_an_id(celery_task):
    @celery_task(bind=True)
    def get_id(self, prefix):
        return f"{prefix}{len(self.request.id)}"

    get_id.delay("sent ")
    job, _ = Job.objects.dispatch(get_id.name, ["dispatched "])
    assert [run.job.result for run in run_jobs()] == ["sent 36", "dispatched 36"]
    assert job.queue == "celery"


@pytest.mark.parametrize("zone", [UTC, ZoneInfo("Asia/Kathmandu")], ids=str)
def test_eta_is_the_due_time(zone):
    eta = datetime.now(zone).replace(microsecond=0) + timedelta(hours=2)
    assert get_job(add.apply_async((1, 2), eta=eta)).run_at == eta


def test_countdown_delays_the_job():
    result = add.apply_async((1, 2), countdown=600)

    assert get_delay(get_job(result)) == 10
    assert (run_all(through=300), run_all()) == ([], ["succeeded"])


def test_eta_in_the_past_is_due_at_once():
    add.apply_async((1, 2), countdown=-3600)
    assert run_all(through=0) == ["succeeded"]


@pytest.mark.parametrize("task_id", ["order 7/ü", uuid4(), "x" * 248], ids=type)
def test_task_id_can_be_chosen(app, task_id):
    add.apply_async((1, 2), task_id=task_id)
    run_jobs()
    assert app.AsyncResult(str(task_id)).get() == 3


def test_task_ids_are_case_sensitive():
    results = [echo.apply_async((name,), task_id=name) for name in ("id", "ID", "id ")]
    run_jobs()
    assert [result.get() for result in results] == ["id", "ID", "id "]


def test_task_id_can_be_used_again(app):
    for value in (1, 2):
        echo.apply_async((value,), task_id="nightly")
        assert app.AsyncResult("nightly").state == "PENDING"
        run_jobs()
        assert app.AsyncResult("nightly").get() == value


def test_shadow_does_not_rename_the_job():
    assert get_job(add.apply_async((1, 2), shadow="sum")).task == add.name


# Routes


def test_queue_of_the_call_beats_that_of_the_task_and_the_default(
    configure, celery_task
):
    configure(task_default_queue="misc")
    routed = celery_task(queue="mail")(_double)

    results = [add.delay(1, 2), routed.delay(1), routed.apply_async((1,), queue="a.b")]
    assert [get_job(result).queue for result in results] == ["misc", "mail", "a.b"]


@pytest.mark.parametrize(
    "routes",
    [
        {"tests.celery.shop.tasks.a*": {"queue": "sums"}},
        [lambda name, *args, **kwargs: {"queue": "sums"} if name == add.name else None],
    ],
    ids=["pattern", "function"],
)
def test_task_routes(configure, routes):
    configure(task_routes=routes)
    results = add.delay(1, 2), echo.delay(1)
    assert [get_job(result).queue for result in results] == ["sums", "celery"]


def test_direct_exchange_delivers_to_the_queue_with_the_routing_key(configure):
    media = Exchange("media")
    configure(
        task_queues=[Queue("videos", media, "video"), Queue("images", media, "image")]
    )
    result = add.apply_async((1, 2), exchange="media", routing_key="image")
    assert get_job(result).queue == "images"


def test_topic_exchange_delivers_to_each_matching_queue(configure):
    events = Exchange("events", "topic")
    patterns = {"all": "#", "orders": "order.*", "users": "user.*"}
    configure(task_queues=[Queue(name, events, key) for name, key in patterns.items()])

    add.apply_async((1, 2), exchange="events", routing_key="order.paid")
    assert sorted(run.job.queue for run in run_jobs()) == ["all", "orders"]


def test_message_that_no_queue_would_get_is_refused(configure):
    configure(task_queues=[Queue("videos", Exchange("media"), "video")])
    with pytest.raises(ImproperlyConfigured, match="No queue is bound"):
        add.apply_async((1, 2), exchange="media", routing_key="audio")


def test_broadcast_is_refused(configure):
    configure(task_queues=[Broadcast("everyone")])
    with pytest.raises(ImproperlyConfigured, match="fanout"):
        add.apply_async((1, 2), queue="everyone")


def test_protocol_1_is_refused(configure):
    configure(task_protocol=1)
    with pytest.raises(ImproperlyConfigured, match="task_protocol"):
        add.delay(1, 2)


def test_passive_declaration_counts_the_pending_jobs(app):
    add.delay(1, 2)
    add.apply_async((1, 2), queue="other")
    with app.connection_for_read() as connection:
        reply = connection.default_channel.queue_declare("celery", passive=True)
    assert reply.message_count == 1


# Priorities


@pytest.mark.parametrize(
    ("order", "expected"),
    [("redis", [None, 0, 3, 9, 255]), ("rabbitmq", [255, 9, 3, None, 0])],
)
def test_priority_order(settings, order, expected):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "CELERY_PRIORITY_ORDER": order}
    for priority in (3, None, 255, 0, 9):
        echo.apply_async((priority,), priority=priority)
    assert [run.job.result for run in run_jobs()] == expected


def test_priority_of_the_task_applies_and_is_inherited(configure, celery_task):
    configure(task_inherit_parent_priority=True)
    (celery_task(priority=4)(_double).s(1) | echo.s()).delay()
    assert [run.job.priority for run in run_jobs()] == [-4, -4]


def test_url_without_a_host_logs_no_warning(app, caplog):
    with app.connection_for_write() as connection:
        assert connection.info()["hostname"] is None
    assert not caplog.records


def test_channel_explains_that_it_has_no_redis_client(app):
    channel = app.connection_for_write().channel()
    with pytest.raises(AttributeError, match="passive=True"):
        channel.client.llen("celery")
