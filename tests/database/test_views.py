"""Tests for the access control and responses of the health and metrics views."""

import json

import pytest
from django.contrib.auth.models import Permission
from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, connections
from django.urls import include, path

from django_leasequeue import views
from django_leasequeue.db import DatabaseNow
from django_leasequeue.monitoring import Limits
from django_leasequeue.views import HealthView, MetricsView
from tests.support.factories import JobFactory, make_worker
from tests.support.helpers import failing_statements

pytestmark = [
    pytest.mark.django_db(databases=["default", "other"]),
    pytest.mark.urls(__name__),
]
TOKEN = "c" * 32
urlpatterns = [
    path("queue/", include("django_leasequeue.urls")),
    path("probe/", HealthView.as_view(token=TOKEN, limits=Limits(max_age=600))),
    path("numbers/", MetricsView.as_view(token=TOKEN, database="other", window=60)),
]
URLS = ["/queue/health/", "/queue/metrics/", "/probe/", "/numbers/"]


def bearer(token, scheme="Bearer"):
    return {"Authorization": f"{scheme} {token}"}


@pytest.mark.parametrize("url", URLS)
def test_unauthorized_clients_get_403(client, django_user_model, url):
    """This covers anonymous users, wrong tokens and users without the permission."""
    refused = [client.get(url)]
    for headers in (bearer(""), bearer(TOKEN[1:]), bearer(TOKEN, "Basic"), bearer("é")):
        refused.append(client.get(url, headers=headers))
    client.force_login(django_user_model.objects.create_user("ann", is_staff=True))
    refused.append(client.get(url))
    assert {response.status_code for response in refused} == {403}
    assert {response.content for response in refused} == {b'{"status": "refused"}'}


@pytest.mark.parametrize("url", URLS)
def test_user_with_view_job_permission_has_access(client, django_user_model, url):
    user = django_user_model.objects.create_user("ann")
    permission = Permission.objects.get(codename="view_job")
    user.user_permissions.add(permission)
    client.force_login(user)
    assert client.get(url).status_code == 200
    user.is_active = False
    user.save()
    assert client.get(url).status_code == 403


def test_token_is_accepted_only_by_views_configured_with_it(client):
    for url in URLS:
        code = client.get(url, headers=bearer(TOKEN)).status_code
        assert code == (403 if url.startswith("/queue/") else 200)
    assert client.get("/probe/", headers=bearer(TOKEN, "bearer")).status_code == 200


@pytest.mark.parametrize("token", ["", "short", "x" * 15, 7, b"x" * 32])
def test_short_or_non_string_token_is_rejected(token):
    """The most important case is an empty token from an unset environment variable."""
    with pytest.raises(ImproperlyConfigured, match="at least 16"):
        HealthView.as_view(token=token)


def test_health(client):
    """The view applies the limits configured for its URL, and the response isn't cacheable."""
    make_worker()
    response = client.get("/probe/", headers=bearer(TOKEN))
    assert (response.json()["status"], response.json()["problems"]) == ("ok", [])
    assert "no-store" in response.headers["Cache-Control"]
    JobFactory(queue="mail", run_at=DatabaseNow(-400))
    assert client.get("/probe/", headers=bearer(TOKEN)).status_code == 200
    JobFactory(queue="mail", run_at=DatabaseNow(-700))
    response = client.get("/probe/", headers=bearer(TOKEN))
    assert response.status_code == 503
    [problem] = response.json()["problems"]
    assert problem["kind"] == "age" and problem["data"]["queue"] == "mail"
    assert client.head("/probe/", headers=bearer(TOKEN)).status_code == 503


def test_metrics(client):
    make_worker(using="other")
    JobFactory(using="other", queue="mail")
    JobFactory(using="other", failed=True, finished_at=DatabaseNow(-100))
    data = client.get("/numbers/", headers=bearer(TOKEN)).json()
    assert data["database"] == "other"
    [queue] = data["queues"]
    assert (queue["name"], queue["ready"], queue["workers"]) == ("mail", 1, 1)
    assert data["failures"] == [] and data["workers"][0]["live"]


def test_unsafe_http_methods_are_rejected(client):
    for url in URLS:
        for send_request in (client.post, client.put, client.delete):
            assert send_request(url, headers=bearer(TOKEN)).status_code in (403, 405)


@pytest.mark.parametrize("url", ["/probe/", "/numbers/"])
def test_database_error_returns_503(client, url, caplog):
    using = "other" if url == "/numbers/" else "default"
    with failing_statements(OperationalError("gone"), times=9, using=using):
        response = client.get(url, headers=bearer(TOKEN))
    assert response.status_code == 503
    assert json.loads(response.content) == {"status": "unknown"}
    assert "could not be queried" in caplog.text


@pytest.mark.parametrize("url", ["/probe/", "/numbers/"])
def test_an_outage_with_atomic_requests(client, monkeypatch, url):
    """Django would begin a transaction on each alias before it calls the view."""
    for alias in ("default", "other"):
        monkeypatch.setitem(connections.settings[alias], "ATOMIC_REQUESTS", True)
    with (
        failing_statements(OperationalError("gone"), times=9),
        failing_statements(OperationalError("gone"), times=9, using="other"),
    ):
        response = client.get(url, headers=bearer(TOKEN))
    assert (response.status_code, response.json()) == (503, {"status": "unknown"})


def test_an_outage_while_the_session_is_read(admin_client):
    with failing_statements(OperationalError("gone"), times=9):
        response = admin_client.get("/queue/health/")
    assert (response.status_code, response.json()) == (503, {"status": "unknown"})


def test_without_authentication_middleware(rf):
    """A project doesn't have to install AuthenticationMiddleware."""
    assert HealthView.as_view()(rf.get("/")).status_code == 403


def test_with_login_required_middleware(client, settings):
    """A health probe is never redirected to the login page."""
    login = "django.contrib.auth.middleware.LoginRequiredMiddleware"
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, login]
    assert client.get("/probe/", headers=bearer(TOKEN)).status_code == 200
    assert client.get("/queue/health/").status_code == 403
    assert views.MIN_TOKEN_LENGTH == 16
