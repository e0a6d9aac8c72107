"""Tests that the examples in docs/long_work.md behave as documented."""

import sys
from datetime import timedelta
from types import ModuleType

import django
import pytest
from django.contrib.auth.models import User

from django_leasequeue.tasks import registry
from django_leasequeue.testing import run_jobs, simulate_shutdown
from tests.support import documents
from tests.support.processes import ROOT

pytestmark = pytest.mark.django_db


@pytest.fixture
def shop(monkeypatch, settings):
    """Execute the page's examples in a module that workers would discover."""
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))
    if django.VERSION >= (6, 1):
        backend = "django.core.mail.backends.locmem.EmailBackend"
        settings.MAILERS = {"default": {"BACKEND": backend}}
    module = ModuleType("tests.tasks.long_work")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    for code in documents.blocks("python", (ROOT / "docs/long_work.md").read_text()):
        exec(code, vars(module))
    return module


def test_newsletter_reaches_each_user_once(shop, mailoutbox):
    users = [User.objects.create_user(name, f"{name}@example.com") for name in "ab"]
    shop.send_newsletter.dispatch()
    with simulate_shutdown(after="users"):
        run_jobs()
    assert [message.to for message in mailoutbox] == [[user.email] for user in users]


def test_trial_ends_after_two_weeks(shop, mailoutbox):
    shop.run_trial.dispatch(User.objects.create_user("a", "a@example.com").pk)
    run_jobs(through=timedelta(days=13))
    assert len(mailoutbox) == 1
    run_jobs(through=timedelta(days=15))
    assert [mail.subject for mail in mailoutbox] == ["Welcome", "Your trial has ended"]


def test_only_the_approved_refund_is_paid(shop):
    paid = []
    shop.pay_refund = paid.append
    jobs = [shop.refund.dispatch(number).job for number in range(3)]
    run_jobs()
    shop.approve_refund(jobs[0].pk)
    jobs[1].signal("approval", {"approved": False})
    run_jobs(through=timedelta(days=4))
    assert [job.wait() for job in jobs] == ["refunded", "declined", "nobody answered"]
    assert paid == [0]
