"""A project's subclasses of the admin classes."""

import pytest
from django.contrib import admin
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.gzip import gzip_page

from django_leasequeue.admin import JobAdmin, QueueAdmin, WorkerAdmin
from django_leasequeue.models import Job, Queue, Worker
from tests.admin.pages import page
from tests.support.factories import JobFactory, make_worker

pytestmark = pytest.mark.urls(__name__)


async def async_view(request):
    return HttpResponse("text")


@gzip_page
def compressed_view(request):
    return HttpResponse("text" * 100)


class ProjectJobAdmin(JobAdmin):
    list_display = ("id", "status", "task", "queue", "attempts_made", "group")
    list_display_links = ("id",)
    fieldsets = [(None, {"fields": [("task", "status"), "dedup_id", "why"]})]

    def get_urls(self):
        urls = [path("async/", async_view), path("compressed/", compressed_view)]
        return urls + super().get_urls()


class ProjectQueueAdmin(QueueAdmin):
    list_display = ("name", "state", "since", "paused_by", "reason", "resumed_by")
    fieldsets = [(None, {"fields": [("name", "state"), "reason"]})]


class ProjectWorkerAdmin(WorkerAdmin):
    fieldsets = None
    fields = ("name", "host")


site = admin.AdminSite(name="project")
site.register(Job, ProjectJobAdmin)
site.register(Queue, ProjectQueueAdmin)
site.register(Worker, ProjectWorkerAdmin)
urlpatterns = [path("", site.urls)]


def test_subclasses_pass_checks():
    assert site.check(None) == []


@pytest.mark.parametrize("model", ["job", "queue", "worker"])
def test_own_columns_and_fields(admin_client, model):
    ids = {
        "job": JobFactory(task="own-name", queue="own-name").pk,
        "queue": "own-name",
        "worker": make_worker(name="own-name").pk,
    }
    assert "own-name" in page(admin_client, f"/leasequeue/{model}/")
    html = page(admin_client, f"/leasequeue/{model}/{ids[model]}/change/")
    assert 'class="readonly">own-name<' in html


@pytest.mark.parametrize("view", ["async", "compressed"])
def test_own_views(client, view):
    headers = {"Accept-Encoding": "gzip"}
    assert client.get(f"/leasequeue/job/{view}/", headers=headers).status_code == 200
