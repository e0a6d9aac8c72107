"""Tests that the examples in docs/guide/webhooks.md behave as documented."""

import hmac

import pytest
import requests

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.manual.http_responses import answer_with
from tests.support.job_rows import claim


@pytest.fixture
def page(manual, monkeypatch):
    monkeypatch.setenv("WEBHOOK_KEY", "key")
    monkeypatch.setenv("WEBHOOK_PROXY", "http://proxy.invalid")
    page = manual("guide/webhooks.md")
    page.shop.models.Seller.objects.update(webhook_url="https://seller.invalid/")
    page.run()
    return page


def test_webhook_is_signed_and_retried_after_transient_errors(page):
    with answer_with(requests.Timeout(), 503, 429, 204) as send:
        run_jobs(through=600)
    assert Job.objects.get().result == 204
    [request], options = send.call_args
    secret, other = map(page.shop.tasks.get_webhook_secret, [1, 2])
    signature = hmac.new(secret.encode(), request.body, "sha256").hexdigest()
    assert request.headers["X-Shop-Signature"] == signature and secret != other
    assert options["proxies"]["https"] == "http://proxy.invalid"


@pytest.mark.parametrize(("status", "attempts"), [(302, 1), (404, 1), (500, 12)])
def test_webhook_fails(page, status, attempts):
    with answer_with(*[status] * 12) as send:
        runs = run_jobs(through=5.1 * 3600, raises=False)
    assert (runs[-1].job.status, send.call_count) == ("failed", attempts)


@pytest.mark.parametrize("url", ["", "http://seller.invalid/"])
def test_webhook_without_an_https_url_is_cancelled(page, url):
    page.shop.models.Seller.objects.update(webhook_url=url)
    with answer_with() as send:
        assert [run.word for run in run_jobs()] == ["cancelled"]
    send.assert_not_called()


def test_seller_gets_at_most_two_threads(page):
    for seller_id in (1, 1, 2):
        page.shop.tasks.send_webhook.dispatch(seller_id, {})
    assert {job.id for job in claim()} == {1, 2, 4}
