"""revoke(), purge() and the other commands of `app.control`. See also test_limits.py."""

import pytest
from celery import chord, group, signals
from celery.exceptions import TaskRevokedError
from django.core.exceptions import ImproperlyConfigured

from django_leasequeue.contrib.celery import models
from django_leasequeue.models import Job
from tests import tasks
from tests.celery.helpers import get_job, get_statuses, run_all
from tests.celery.shop.tasks import add, echo, retry_until, total

pytestmark = [pytest.mark.server, pytest.mark.django_db]


def test_revoke_cancels_a_pending_job_and_sends_the_signal(receive):
    calls = receive(signals.task_revoked)
    result, other = add.delay(1, 2), add.delay(3, 4)
    result.revoke()

    assert get_statuses() == ["cancelled", "pending"]
    with pytest.raises(TaskRevokedError):
        result.get()
    [call] = calls
    assert (call["sender"].name, call["request"].id) == (add.name, result.id)
    assert (call["terminated"], call["expired"]) == (False, False)
    assert other.state == "PENDING"


def test_revoke_leaves_a_finished_task_alone(app):
    result = add.delay(1, 2)
    run_all()
    result.revoke(terminate=True)
    assert app.AsyncResult(result.id).get() == 3


def test_revoke_without_terminate_lets_a_running_task_finish(app, celery_task):
    @celery_task(bind=True)
    def revoke_self(self):
        app.control.revoke(self.request.id)
        return "done"

    result = revoke_self.delay()
    assert (run_all(), result.get()) == (["succeeded"], "done")


@pytest.mark.parametrize("options", [{}, {"queue": "other"}], ids=["same", "new"])
def test_revoke_stops_a_waiting_retry(options):
    result = retry_until.delay(1, **options)
    run_all(through=0)
    result.revoke()
    assert (run_all(), result.state) == ([], "REVOKED")


@pytest.mark.parametrize("options", [{}, {"queue": "other"}], ids=["same", "new"])
def test_revoke_during_a_run_stops_its_retry(app, celery_task, options):
    runs = []

    @celery_task(bind=True)
    def poll(self):
        runs.append(1)
        app.control.revoke(self.request.id)
        self.retry(**options)

    result = poll.delay()
    run_all()
    assert (runs, result.state) == ([1], "REVOKED")


def test_revoke_stops_the_unsent_tail_of_a_chain():
    last = (add.s(1, 2) | echo.s() | echo.s()).delay()
    last.parent.revoke()

    assert run_all() == ["succeeded"]
    assert (last.parent.parent.get(), last.parent.state) == (3, "REVOKED")


def test_revoke_of_a_chain_stops_all_of_it():
    last = (add.s(1, 2) | echo.s()).delay()
    last.parent.revoke()
    assert run_all() == []
    assert last.parent.state == "REVOKED"


def test_revoke_of_a_group():
    group(add.s(1, 2), add.s(3, 4)).delay().revoke()
    assert get_statuses() == ["cancelled", "cancelled"]


def test_revoked_header_task_fails_its_chord():
    result = chord([add.s(1, 2), add.s(3, 4)], total.s()).delay()
    result.parent.results[0].revoke()
    run_all()
    assert result.state == "FAILURE"
    assert not Job.objects.filter(task=total.name).exists()


def test_id_that_was_revoked_in_advance_is_not_sent_for_three_hours(app, monkeypatch):
    app.control.revoke("later")
    assert add.apply_async((1, 2), task_id="later").state == "REVOKED"
    assert not Job.objects.exists()

    later = models._get_timestamp() + 3 * 3600 + 60
    monkeypatch.setattr(models, "_get_timestamp", lambda: later)
    result = add.apply_async((1, 2), task_id="later")
    run_all()
    assert result.get() == 3


def test_revoke_by_stamps(app):
    def send(batch):
        signature = add.s(1, 2)
        signature.stamp(batch=batch)
        return signature.delay()

    tasks.record_effect.dispatch("not a Celery task")
    results = [send("a"), send(["a", "b"]), send("b"), add.delay(1, 2)]
    app.control.revoke_by_stamped_headers({"batch": "a"})
    results.append(send("a"))
    run_all()

    states = [result.state for result in results]
    assert states == ["REVOKED", "REVOKED", "SUCCESS", "SUCCESS", "REVOKED"]


def test_purge_cancels_only_the_pending_celery_jobs(app):
    finished = add.delay(1, 2)
    run_all()
    ours, _ = tasks.record_effect.using(queue="celery").dispatch("x")
    results = [add.delay(1, 2), add.apply_async((1, 2), countdown=60)]

    assert app.control.purge() == 2
    assert [get_job(result).status for result in results] == ["cancelled"] * 2
    assert (finished.state, Job.objects.get(pk=ours.pk).status) == (
        "SUCCESS",
        "pending",
    )


@pytest.mark.parametrize(
    "command",
    [
        lambda control: control.inspect().conf(),
        lambda control: control.rate_limit(add.name, "1/m"),
        lambda control: control.shutdown(),
    ],
    ids=["inspect", "rate_limit", "shutdown"],
)
def test_other_commands_raise(app, command):
    with pytest.raises((NotImplementedError, ImproperlyConfigured), match="manage"):
        command(app.control)
