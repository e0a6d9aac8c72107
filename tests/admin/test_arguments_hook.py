"""A subclass of JobAdmin can decide who sees the data of jobs, on every page."""

from django_leasequeue.admin import JobAdmin
from django_leasequeue.models import StackRequest
from django_leasequeue.monitoring.stack_requests import request_stack
from tests.admin.pages import JOBS
from tests.support.errors import build_error, create_failed
from tests.support.factories import JobFactory


def test_every_page_asks_has_see_arguments_permission(admin_client, monkeypatch):
    create_failed(build_error("shop.Declined", "s3cret"))
    pending, running = JobFactory(args=["s3cret", 1]), JobFactory(leased=True)
    request_id = request_stack(running.pk, "default", 1)
    StackRequest.objects.update(
        reply={"stack": "s3cret", "keeps_log": False, "log": {}}
    )
    paths = [
        "errors/",
        f"{pending.pk}/modify/",
        f"{running.pk}/stack/?request={request_id}",
    ]

    def get_revealing_paths():
        return [p for p in paths if "s3cret" in admin_client.get(JOBS + p).text]

    assert get_revealing_paths() == paths
    monkeypatch.setattr(JobAdmin, "has_see_arguments_permission", lambda *_: False)
    assert get_revealing_paths() == []
