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
    new_order = Order.objects.create()
    double.dispatch(1)
    new_order.job = ship.using(dedup=f"ship:{new_order.pk}").dispatch(new_order.pk).job
    new_order.save()
    return JsonResponse({"order": new_order.pk, "job": new_order.job.pk})


urlpatterns = [
    path("admin/", admin.site.urls),
    path("queue/", include("django_leasequeue.urls")),
    path("order/", order),
    *debug_toolbar_urls(),
]
