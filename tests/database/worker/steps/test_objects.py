"""Tests for the parts of an HTTP request that a recorded error keeps."""

from contextlib import suppress
from types import SimpleNamespace
from unittest import mock

import pytest

from django_leasequeue.models import Step
from django_leasequeue.tasks.values import serialization
from django_leasequeue.worker.steps import loop_sources, objects
from tests.support.long_work import Service, finish

pytestmark = pytest.mark.django_db

ADDRESS = "https://s3cr3t:s3cr3t@127.0.0.1:8443/contacts/7?key=s3cr3t#s3cr3t"
CLEAN_ADDRESS = "https://127.0.0.1:8443/contacts/7"
HEADERS = {"Authorization": "s3cr3t"}


def make_requests_error():
    requests = pytest.importorskip("requests")
    response = requests.Response()
    response.status_code, response.url, response._content = 404, ADDRESS, b"{}"
    response.request = requests.Request(
        "PUT", ADDRESS, HEADERS, data="s3cr3t"
    ).prepare()
    return requests.HTTPError("Not found", response=response)


class URL:
    query = b"key=s3cr3t"

    def __str__(self):
        return ADDRESS


class Response(SimpleNamespace):
    request = property(lambda self: self._request)
    url = property(lambda self: self._request.url)


class StatusError(Exception):
    request = property(lambda self: self._request)


def make_error_like_httpx():
    error = StatusError("Not found")
    error._request = SimpleNamespace(method="PUT", url=URL(), headers=HEADERS)
    error.response = Response(status_code=404, _request=error.request)
    return error


def replay(value):
    description = objects.Describer(10_000).describe(value)
    assert "s3cr3t" not in repr(description)
    return objects.rebuild(description, objects.raise_attribute_error)


@pytest.mark.parametrize("make_error", [make_requests_error, make_error_like_httpx])
def test_later_run_reads_the_method_and_url(make_error):
    service = Service(find=[make_error()])

    def onboard(context):
        try:
            context.step("find", service, "find")
        except Exception as error:
            requests = error.request, error.response.request
            lines = [f"{request.method} {request.url}" for request in requests]
            lines.append(f"PUT {error.response.url}")
            context.step("create", service, "create")
        context.sleep("a minute", 60)
        return lines

    assert finish(onboard) == [f"PUT {CLEAN_ADDRESS}"] * 3
    assert service.calls == ["find", "create"]
    assert "s3cr3t" not in repr(Step.objects.get(kind="error").details)


@pytest.mark.parametrize(("address", "calls"), [(ADDRESS, 2), (CLEAN_ADDRESS, 1)])
def test_last_step_is_called_again_for_its_full_url(address, calls):
    error = OSError()
    error.request = SimpleNamespace(method="GET", url=address)
    service = Service(find=[error, error])

    def download(context):
        for name in ["find"]:
            try:
                context.step(name, service, name)
            except OSError as error:
                context.sleep("a minute", 60)
                return context.step("again", str, error.request.url)

    assert (finish(download), len(service.calls)) == (address, calls)


def test_several_errors_that_cannot_be_rebuilt_do_not_repeat_forever():
    names = [*"abc"]
    service = Service(**{n: [make_error_like_httpx() for _ in range(9)] for n in names})
    service.errors["S"] = [OSError()]

    def download(context):
        headers = []
        with suppress(OSError):
            context.step("settled", service, "S")
        context.step("fallback", int)
        for name in names:
            try:
                context.step(name, service, name)
            except StatusError as error:
                headers.append(error.request.headers)
        context.sleep("a minute", 60)
        return headers

    assert finish(download) == [HEADERS] * 3
    assert "".join(service.calls) == "Sabcabc"


def test_step_is_called_again_for_an_attribute_of_a_url_object():
    service = Service(find=[make_error_like_httpx(), make_error_like_httpx()])

    def onboard(context):
        try:
            context.step("find", service, "find")
        except StatusError as error:
            context.sleep("a minute", 60)
            return error.request.url.query.decode()

    assert finish(onboard) == "key=s3cr3t"
    assert service.calls == ["find", "find"]


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("http://a@b:s3cr3t@[::1]:80/@ann", "http://[::1]:80/@ann"),
        ("http://localhost/a//b@c", "http://localhost/a//b@c"),
        ("http://localhost?to=a@s3cr3t", "http://localhost"),
        ("http://localhost/#a\ns3cr3t", "http://localhost/"),
        ("ann:s3cr3t@localhost/a", "localhost/a"),
        ("http://[invalid/?s3cr3t", "http://[invalid/"),
    ],
)
def test_url_is_kept_without_credentials(url, expected):
    assert replay(SimpleNamespace(method="GET", url=url)).url == expected


def test_replayed_error_can_be_recorded_again():
    assert str(replay(replay(make_error_like_httpx())).request.url) == CLEAN_ADDRESS


@pytest.mark.parametrize(
    "other", [None, HEADERS, SimpleNamespace(method="GET", url=None)]
)
def test_response_is_kept_without_an_unknown_kind_of_request(other):
    response = replay(SimpleNamespace(status_code=404, request=other))
    assert response.status_code == 404 and not hasattr(response, "request")


def test_loop_gives_up_describing_an_item_that_links_to_all_others(monkeypatch):
    root = {"id": "root", "children": []}
    root["children"] += [{"id": number, "parent": root} for number in range(8)]
    dump = mock.Mock(wraps=serialization.dump)
    monkeypatch.setattr(serialization, "dump", dump)
    assert loop_sources._describe_item(root["children"][0])[0] == "checksum"
    assert dump.call_count < 3 * objects.MAX_DEPTH


@pytest.mark.parametrize("kind", [list, set, dict.fromkeys])
def test_error_is_recorded_without_a_collection_that_is_too_long(kind):
    error = ValueError("Too many.")
    error.rows, error.code = kind(range(20_000)), 7
    assert len(repr(objects.Describer(10_000).describe(error))) < 10_000
    assert replay(error).code == 7
