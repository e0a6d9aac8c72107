from django_leasequeue import every, task
from tests.other_apps.models import Order
from tests.support.tour import double


@task(atomic=True, timeout=20)
def ship(order_id):
    order = Order.objects.get(pk=order_id)
    order.state = "shipped"
    order.save()
    return double.using(dedup=f"shipped:{order_id}").dispatch(order_id).added


@task(schedule=every(seconds=1), queue="ticks")
def tick():
    pass
