"""Run the example in docs/guide/transactions.md."""

from smtplib import SMTPServerDisconnected
from unittest import mock

import pytest
from django.contrib.auth.models import User
from django.db import transaction

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs


@pytest.fixture
def sign_up(manual):
    page = manual("guide/transactions.md")
    page.run()
    return lambda: page.shop.accounts.sign_up("ann", "ann@example.com", None)


def test_the_mail_is_sent_after_an_outage(sign_up, mailoutbox):
    sign_up()
    with mock.patch.object(User, "email_user", side_effect=SMTPServerDisconnected):
        run_jobs(raises=False)
    run_jobs(through=60)
    assert [message.to for message in mailoutbox] == [["ann@example.com"]]


def test_a_rollback_removes_the_job(sign_up):
    with transaction.atomic():
        sign_up()
        assert Job.objects.exists()
        transaction.set_rollback(True)
    assert not Job.objects.exists()


def test_a_failed_dispatch_removes_the_user(sign_up):
    with mock.patch("shop.accounts.send_welcome") as task, pytest.raises(RuntimeError):
        task.dispatch.side_effect = RuntimeError
        sign_up()
    assert not User.objects.exists()
