"""Tests that a double click on the admin's form starts a task once."""

import threading
from unittest import mock
from uuid import uuid4

import pytest
from django.db import connection
from django.test import Client

from django_leasequeue.admin.dispatch import dispatch_page
from django_leasequeue.models import Job, Submission
from django_leasequeue.tasks.manual import ManualTask
from tests.support.callers import caller
from tests.support.helpers import DEADLINE, in_thread, paused

URL = "/admin/leasequeue/job/dispatch/?task=tests.tasks.add"


def test_second_request_waits_for_the_first_and_shows_its_job(admin_user):
    data = {"token": uuid4(), "arg-a": "1", "arg-b": "2"}
    clients = Client(), Client()
    for client in clients:
        client.force_login(admin_user)
    is_about_to_wait = threading.Event()

    def announce(execute, sql, *args):
        # SQLite waits for its write lock when the transaction begins.
        if sql.startswith(("BEGIN", "INSERT")):
            is_about_to_wait.set()
        return execute(sql, *args)

    def post_again():
        with connection.execute_wrapper(announce):
            return clients[1].post(URL, data)

    # The first request stops after it has dispatched the job, but before its commit.
    with (
        paused(dispatch_page, "_log_dispatch") as pause,
        in_thread(lambda: clients[0].post(URL, data)) as first,
    ):
        pause.wait()
        with in_thread(post_again) as second:
            assert is_about_to_wait.wait(DEADLINE)
            pause.resume()
    job_url = f"/admin/leasequeue/job/{Job.objects.get().pk}/change/"
    assert first.result().url == second.result().url == job_url


@pytest.mark.skipif(connection.vendor != "mysql", reason="Requires InnoDB")
def test_requests_that_wait_for_a_refused_one_survive_their_deadlock(admin_user):
    data = {"token": uuid4(), "arg-a": "1", "arg-b": "2"}
    clients = Client(), Client(), Client()
    for client in clients:
        client.force_login(admin_user)
    with (
        caller() as first,
        caller() as second,
        caller() as third,
        mock.patch.object(ManualTask, "_dispatch", side_effect=ValueError("Refused.")),
        paused(ManualTask, "dispatch") as pause,
    ):
        responses = [first.start(clients[0].post, URL, data)]
        pause.wait()
        for waiting, client in zip((second, third), clients[1:], strict=True):
            responses.append(waiting.start(client.post, URL, data))
            waiting.wait_until_blocked()
        pause.resume()
        for response in responses:
            assert "Refused." in response.result(DEADLINE).text
    assert not Submission.objects.exists()
