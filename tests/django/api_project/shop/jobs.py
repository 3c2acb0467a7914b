from postroom import Retry, job, write_output
from shop import flows, work

__all__ = ["flows"]  # The worker finds only this module by its name.


@job
def change_plan(customer_id: int, plan: work.Plan = work.Plan.FREE, notify: bool = True) -> None:
    work.change_plan(customer_id, plan, notify)


@job(keep_results=3600)
def export(customer_id: int) -> str:
    write_output(work.name_of(customer_id))
    return work.export(customer_id)


@job(backoff=0)
def charge(customer_id: int, note: str) -> None:
    work.charge(customer_id, note)


@job
def refund(customer_id: int) -> None:
    work.refund(customer_id)


@job
def confirm(customer_id: int) -> None:
    if not work.is_confirmed(customer_id):
        raise Retry("not confirmed", after=3600)
