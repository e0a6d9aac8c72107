"""Tests of docs/reference/recipes.md. tests/browser/test_import_recipe.py runs its JavaScript."""

import hmac
import io
import json
import re
import subprocess
from collections import Counter
from smtplib import SMTPServerDisconnected
from unittest import mock

import django
import pytest
import requests
from django.contrib.auth.models import User
from django.core import mail
from django.core.files.uploadedfile import SimpleUploadedFile

from django_leasequeue.exceptions import JobFailed
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_shutdown
from django_leasequeue.views import MetricsView
from tests.manual.import_recipe import install_import_recipe
from tests.manual.pages import run_command
from tests.support.databases.server_programs import find_promtool
from tests.support.job_rows import claim

CATALOG = "\ufeffsku,name,price\r\nTEA-7,Sencha,5.10\r\nTEA-9,Maté,3\r\n".encode()


@pytest.fixture
def page(manual):
    return manual("reference/recipes.md")


@pytest.fixture
def http():
    """Replace the transport of `requests`, so that no connection is opened."""
    with mock.patch("requests.adapters.HTTPAdapter.send") as send:
        yield send


def respond(status, headers=()):
    response = requests.Response()
    response.status_code, response.raw = status, io.BytesIO()
    response.headers.update(headers)
    return response


def test_welcome_mail_is_committed_with_the_user_and_retried(page, rf):
    page.run("Mail after sign-up")
    view = page.shop.views.SignUpView.as_view()
    data = dict.fromkeys(["password1", "password2"], "a pot of green tea")
    request = rf.post("/", {"username": "ann", "email": "ann@example.com", **data})
    with mock.patch("shop.views.send_welcome") as task, pytest.raises(RuntimeError):
        task.dispatch.side_effect = RuntimeError
        view(request)
    assert not User.objects.exists()

    assert view(request).status_code == 302
    with mock.patch.object(User, "email_user", side_effect=SMTPServerDisconnected):
        run_jobs()
    run_jobs(through=60)
    assert [message.to for message in mail.outbox] == [["ann@example.com"]]


@pytest.mark.usefixtures("needs_no_guess")
def test_billing_survives_a_crash_an_outage_and_a_second_start(page):
    page.run("Monthly billing")
    charge = page.shop.payments.charge
    charge.side_effect = [OSError, "ch_2", *[OSError] * 7, "ch_1"]
    page.shop.tasks.bill_sellers.dispatch()
    with simulate_crash(after="sellers"):
        run_jobs()
    with pytest.raises(JobFailed):
        run_jobs(through=86400)
    Job.objects.filter(status="failed").retry()
    run_jobs()
    page.shop.tasks.bill_sellers.dispatch()
    run_jobs()
    keys = Counter(call.kwargs["idempotency_key"] for call in charge.mock_calls)
    assert list(keys.values()) == [9, 1]


@pytest.fixture
def webhook(page, http, settings):
    settings.WEBHOOK_KEY, settings.WEBHOOK_PROXY = "key", "http://proxy.invalid"
    page.shop.models.Seller.objects.update(webhook_url="https://seller.invalid/")
    page.run("A webhook with retries")
    return Job.objects.get()


def test_webhook_is_signed_and_retried_after_transient_errors(page, webhook, http):
    http.side_effect = [requests.Timeout(), *map(respond, [503, 429, 204])]
    run_jobs(through=600)
    assert webhook.wait(timeout=0) == 204
    [request], options = http.call_args
    secret, other = map(page.shop.tasks.get_webhook_secret, [1, 2])
    signature = hmac.new(secret.encode(), request.body, "sha256").hexdigest()
    assert request.headers["X-Shop-Signature"] == signature and secret != other
    assert options["proxies"]["https"] == "http://proxy.invalid"


@pytest.mark.parametrize(("status", "attempts"), [(302, 1), (404, 1), (500, 12)])
def test_webhook_fails(webhook, http, status, attempts):
    http.return_value = respond(status)
    runs = run_jobs(through=5.1 * 3600, raises=False)
    assert (runs[-1].job.status, http.call_count) == ("failed", attempts)


def test_webhook_without_a_url_is_cancelled(page, webhook, http):
    page.shop.models.Seller.objects.update(webhook_url="")
    assert [run.word for run in run_jobs()] == ["cancelled"]
    http.assert_not_called()


def upload(client, content=CATALOG):
    file = SimpleUploadedFile("catalog.csv", content)
    return client.post("/sellers/1/import/", {"catalog": file}).url


@pytest.mark.parametrize("interrupt", [simulate_crash, simulate_shutdown])
@pytest.mark.usefixtures("needs_no_guess")
def test_import_continues_and_reports_progress(page, admin_client, tmp_path, interrupt):
    install_import_recipe(page, tmp_path)
    url = upload(admin_client) + "?json"
    assert admin_client.get(url).json() == {"status": "pending", "progress": None}
    with interrupt(after="rows"):
        run_jobs()
    assert admin_client.get(url).json() == {
        "status": "succeeded",
        "progress": {"done": 2, "total": 2, "text": "rows"},
    }
    products = page.shop.models.Product.objects.order_by("sku")
    assert [product.name for product in products] == ["Sencha", "Black tea", "Maté"]
    assert not list(tmp_path.glob("media/imports/*"))


def test_only_the_uploader_sees_an_import(page, admin_client, client, tmp_path):
    install_import_recipe(page, tmp_path)
    url = upload(admin_client)
    assert [c.get(url).status_code for c in (admin_client, client)] == [200, 302]
    client.force_login(User.objects.create_user("ann"))
    assert {client.get(url + query).status_code for query in ("", "?json")} == {404}
    assert "login" in upload(client)

    page.run("Mail after sign-up")
    job, _ = page.shop.tasks.send_welcome.using(meta=Job.objects.get().meta).dispatch(1)
    assert admin_client.get(f"/imports/{job.pk}/").status_code == 404


@pytest.mark.usefixtures("needs_no_guess")
def test_invalid_files_fail_at_once_and_are_kept(page, admin_client, tmp_path):
    install_import_recipe(page, tmp_path)
    for content in (b"\xff", b"sku\nA", CATALOG + b"A,Tea,free", CATALOG + b"A"):
        upload(admin_client, content)
    assert [run.job.status for run in run_jobs(raises=False)] == ["failed"] * 4
    assert len(list(tmp_path.glob("media/imports/*"))) == 4


def test_rate_holds_jobs_back_and_429_uses_no_attempt(page, http, settings):
    settings.MARKETPLACE_TOKEN = "token"
    # A lower limit saves a hundred runs.
    page.text = page.text.replace('"marketplace", 100', '"marketplace", 1')
    page.run("An API with a rate limit")
    http.side_effect = [
        respond(400),
        respond(429, {"Retry-After": "120"}),
        respond(429, {"Retry-After": "Fri, 01 Jan 2049 00:00:00 GMT"}),
        respond(503),
        respond(200),
    ]
    assert [run.job.status for run in run_jobs(raises=False)] == ["failed"]
    runs = run_jobs(through=600)
    assert (len(runs), runs[-1].word, runs[-1].job.attempts) == (4, "succeeded", 2)


def test_new_plan_reaches_the_waiting_jobs_of_one_seller(page):
    tasks, upgrade, command = page.blocks("A rate for each plan")
    tasks.run()
    page.shop.shipping.create_label.return_value = "label"
    create_label, sellers = (
        page.shop.tasks.create_label,
        page.shop.models.Seller.objects,
    )
    Job.objects.dispatch_many(
        create_label.spec(seller, order) for seller in (1, 2) for order in range(70)
    )

    def count_labels():
        run_jobs()
        done = Job.objects.of_task(create_label).filter(status="succeeded")
        return Counter(job.args[0] for job in done)

    assert count_labels() == {1: 3, 2: 3}
    upgrade.run()
    assert count_labels() == {1: 60, 2: 3}
    sellers.filter(pk=1).update(plan="enterprise")
    sellers.filter(pk=2).delete()
    page.shop.tasks.LABELS_PER_MINUTE["free"] = 5
    command.run()
    assert count_labels() == {1: 70, 2: 5}


def test_dead_letter_is_reported_and_retried(page, settings):
    address = "admin@example.com"
    settings.ADMINS = [address if django.VERSION >= (6, 0) else ("Admin", address)]
    tasks, listing, retry = page.blocks("Dead letters")
    tasks.run()
    page.shop.payments.charge.side_effect = [*[ConnectionError("Refused")] * 5, "ch_1"]
    job, _ = page.shop.tasks.charge_order.dispatch(42)
    for _ in range(5):
        Job.objects.pending().run_now()
        run_jobs(raises=False)
    [alert] = mail.outbox
    assert "ConnectionError: Refused" in alert.body
    check = "python manage.py checkjobs --queue payments --max-failures 0"
    assert run_command(check)[0] == 1
    listing.run()
    retry.run()
    assert [run.job for run in run_jobs()] == [job]
    assert page.shop.models.Order.objects.get().charge_id == "ch_1"


@pytest.mark.slow
@pytest.mark.skipif(
    not find_promtool(), reason="Requires promtool, which --matrix installs"
)
def test_keda_query_counts_ready_and_running_jobs(page, rf, admin_user, tmp_path):
    [query] = re.findall(r"query: >-\n(.*?)threshold:", page.text, re.S)

    def scrape():
        request = rf.get("/?format=prometheus")
        request.user = admin_user
        text = MetricsView.as_view()(request).content.decode()
        samples = re.findall(r"^(leasequeue_.*) (\S+)$", text, re.M)
        return [{"series": series, "values": value} for series, value in samples]

    def expect(series, *values):
        samples = [{"labels": "{}", "value": value} for value in values]
        test = {"expr": query, "eval_time": "0m", "exp_samples": samples}
        return {"interval": "1m", "input_series": series, "promql_expr_test": [test]}

    tests = [expect([]), expect(scrape(), 0)]
    page.run("Mail after sign-up")
    task = page.shop.tasks.send_welcome
    running, _ = task.dispatch(1)
    claim()
    tests.append(expect(scrape(), 1))
    run_command("python manage.py pausequeue paused")
    for queue in ("mail", "imports", "paused"):
        task.using(queue=queue).dispatch(1)
    task.using(delay=3600).dispatch(1)
    task.using(after=running).dispatch(1)
    tests.append(expect(scrape(), 3))

    path = tmp_path / "query.yml"
    path.write_text(json.dumps({"tests": tests}))
    subprocess.run([find_promtool(), "test", "rules", path], check=True)


def test_factories(page):
    page.run("Mail after sign-up", "Factories for jobs")
    assert Job.objects.pending().count() == 3
