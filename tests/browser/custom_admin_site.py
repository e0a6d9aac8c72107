"""URLs of a project that uses only a custom AdminSite, with the models registered manually."""

from django.contrib.admin import AdminSite
from django.urls import path

from django_leasequeue import admin as ours
from django_leasequeue.models import Job, Queue, Schedule, Worker

ROOT = "/back/office/"
site = AdminSite(name="backstage")
site.register(Job, ours.JobAdmin)
site.register(Queue, ours.QueueAdmin)
site.register(Schedule, ours.ScheduleAdmin)
site.register(Worker, ours.WorkerAdmin)

urlpatterns = [path(ROOT.removeprefix("/"), site.urls)]
