from django.tasks import task

from postroom import Retry
from shop import work


@task(backend="own")
def change_plan(customer_id: int, plan: work.Plan = work.Plan.FREE, notify: bool = True) -> None:
    work.change_plan(customer_id, plan, notify)


@task(backend="own")
def export(customer_id: int) -> str:
    return work.export(customer_id)


@task(backend="own")
def charge(customer_id: int, note: str) -> None:
    work.charge(customer_id, note)


@task(backend="own")
def refund(customer_id: int) -> None:
    work.refund(customer_id)


@task(backend="own")
def confirm(customer_id: int) -> None:
    if not work.is_confirmed(customer_id):
        raise Retry("not confirmed", after=3600)
