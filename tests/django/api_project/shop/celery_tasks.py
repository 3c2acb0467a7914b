from celery import Celery

from shop import work

app = Celery("shop", broker="postroom://", backend="postroom://")


@app.task
def change_plan(customer_id: int, plan: work.Plan = work.Plan.FREE, notify: bool = True) -> None:
    work.change_plan(customer_id, plan, notify)


@app.task
def export(customer_id: int) -> str:
    return work.export(customer_id)


@app.task(autoretry_for=[ConnectionError], default_retry_delay=0)
def charge(customer_id: int, note: str) -> None:
    work.charge(customer_id, note)


@app.task
def refund(customer_id: int) -> None:
    work.refund(customer_id)


@app.task(bind=True)
def confirm(self, customer_id: int) -> None:
    if not work.is_confirmed(customer_id):
        raise self.retry(countdown=3600)
