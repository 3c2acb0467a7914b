"""A Django project whose jobs leave a marker, such as ``secret-4711-log``, wherever they can store something.

``test_erase_everything.py`` copies it into a project as ``shop/jobs.py``. No marker is beside a customer's id.
"""

import logging
import os
from functools import partial

from celery import Celery
from django.tasks import task

from postroom import Run, assign_queue, flow, job, queue_json_publish, write_output

app = Celery("shop", broker="postroom://", backend=os.environ["CELERY_BACKEND"])
log = logging.getLogger("shop")
log.setLevel(logging.INFO)


def mark(customer: int, place: str) -> str:
    return f"secret-{customer}-{place}"


def work(customer: int, place: str) -> str:
    log.info(mark(customer, f"log.{place}"))
    return mark(customer, f"result.{place}")


def work_with_output(customer: int, place: str) -> str:
    write_output(mark(customer, f"output.{place}"))
    return work(customer, place)


@job(keep_results=3600)
def statement(customer_id: int, order: int) -> str:
    return work_with_output(customer_id, "job")


@job(keep_results=3600, max_attempts=1)
def refund(customer_id: int) -> None:
    raise ValueError(work_with_output(customer_id, "dead"))


@job(keep_results=3600)
def remind(customer_id: int, text: str) -> None: ...


@assign_queue("lookups", keep_results=3600)
def look_up(event: dict) -> str:
    return work(event["customer_id"], "handler")


@job(keep_results=3600, max_attempts=2)
def print_label(number: int) -> str:
    return work_with_output(number, "step_job")


@flow("grandchild")
def grandchild(run: Run, number: int) -> str:
    return run.step(work_with_output, number, "grandchild")


@flow("child")
def child(run: Run, number: int, copy: int) -> str:
    run.step(grandchild, number)
    return run.step(work_with_output, number, "child")


@flow("onboard")
def onboard(run: Run, customer_id: int) -> str:
    run.all(partial(child, customer_id, 1), partial(child, customer_id, 2), partial(work, customer_id, "parallel"))
    run.step(print_label, customer_id)
    return run.step(work_with_output, customer_id, "flow")


@flow("waiting_child")
def waiting_child(run: Run, number: int) -> None:
    run.step(work_with_output, number, "waiting_child")
    run.wait_for("paid")


@flow("trial")
def trial(run: Run, customer_id: int) -> None:
    run.step(work_with_output, customer_id, "waiting_flow")
    run.step(waiting_child, customer_id)


@task
def django_task(order: int, customer_id: int) -> str:
    return work(customer_id, f"django{order % 2}")


@task(takes_context=True)
def django_task_with_text(context, customer_id: int, text: str) -> str:
    return work(customer_id, "django_text")


@app.task(bind=True)
def celery_task(self, order: int, customer_id: int) -> str:
    return work(customer_id, f"celery{order % 2}")


@app.task
def celery_task_with_text(customer_id: int, text: str) -> str:
    return work(customer_id, "celery_text")


def enqueue_all(customer: int, other: int) -> None:
    """Enqueues a customer's jobs. ``other`` is the id of another customer, and here the number of an order."""
    statement.enqueue(customer, other)
    refund.enqueue(customer)
    remind.with_options(delay=3600).enqueue(customer, mark(customer, "arguments.job"))
    queue_json_publish("lookups", {"customer_id": customer})
    onboard.enqueue(customer)
    trial.enqueue(customer)
    django_task.enqueue(other, customer)
    django_task.enqueue(other + 1, customer_id=customer)
    django_task_with_text.enqueue(customer, mark(customer, "arguments.django"))
    celery_task.delay(other, customer)
    celery_task.delay(other + 1, customer_id=customer)
    celery_task_with_text.apply_async((customer, mark(customer, "arguments.celery")), countdown=3600)
