from django.tasks import task

from .models import Order
from .steps import work_on


@task
def export(item):
    work_on(item)


@task
def confirm(item):
    work_on(item)


@task(backend="one_at_a_time")
def add_to_notes(order_id, item):
    order = Order.objects.get(pk=order_id)
    work_on(item)
    order.notes += f"{item}\n"
    order.save()
