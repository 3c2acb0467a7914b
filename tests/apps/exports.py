"""Jobs that an operator enqueues by hand. They carry their tenant as the manual shows, and note their calls."""

import json
import os
from datetime import date
from pathlib import Path

from pydantic import BaseModel

from postroom import Queue, Run, around_publish, current_job, flow, job

letters = Queue("letters", keep_details=True)


@around_publish
def send_tenant(queue, messages):
    for message in messages:
        message.headers["tenant"] = os.environ.get("TENANT", "of the operator")
    yield


def note(what, *arguments):
    running = current_job()
    effect = {"what": what, "n": arguments, "id": running.id, "tenant": running.headers.get("tenant")}
    with Path(os.environ["STAGE_FOLDER"], "effects").open("a") as file:
        file.write(json.dumps(effect, default=str) + "\n")


@job(keep_details=True)
def export(customer: int, since: date, title: str = "Orders", columns: list[str] | None = None):
    note("export", customer, since, title, columns)


@job
def forgetful(customer: int):
    note("forgetful", customer)


@job(queue=letters)
def remind(customer: int):
    note("remind", customer)


@job(queue=letters)
def thank(customer: int):
    note("thank", customer)


@job(keep_details=True, version=2, upgrade=lambda data, _: {"amount": data["amount"] * 100})
def refund(amount: int):
    note("refund", amount)


class Changes(BaseModel):
    name: str | None = None
    email: str | None = None


@job(keep_details=True)
def update(changes: Changes):
    note("update", changes.model_dump(exclude_unset=True))


@flow("onboard", keep_details=True)
def onboard(run: Run, customer: int):
    run.step(note, "onboard", customer)
