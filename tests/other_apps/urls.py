from debug_toolbar.toolbar import debug_toolbar_urls
from django.contrib import admin
from django.db import transaction
from django.http import JsonResponse
from django.urls import include, path

from tests.other_apps.models import Order
from tests.other_apps.tasks import ship
from tests.support.tour import double


@transaction.atomic
def order(request):
    made = Order.objects.create()
    double.dispatch(1)
    made.job = ship.using(dedup=f"ship:{made.pk}").dispatch(made.pk).job
    made.save()
    return JsonResponse({"order": made.pk, "job": made.job.pk})


urlpatterns = [
    path("admin/", admin.site.urls),
    path("queue/", include("django_leasequeue.urls")),
    path("order/", order),
    *debug_toolbar_urls(),
]
