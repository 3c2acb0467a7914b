"""Jobs on one queue, before and after a deploy."""

import os
import time

from postroom import Queue, job

from .acts import note

DEPLOYED = {"version": 2, "upgrade": lambda data, version: data} if os.environ.get("DEPLOYED") else {}


@job(queue="github")
def known(n: int) -> None:
    note("end", n=n)


@job(queue="github", timeout=0.2, max_attempts=1)
def hanging(n: int) -> None:
    while True:
        time.sleep(0.01)


@job(queue="github", **DEPLOYED)
def changed(n: int) -> None:
    note("end", n=n)


@job(**DEPLOYED)
def on_its_own(n: int) -> None:
    note("end", n=n)


hourly = Queue("hourly", rate="1/h")


@job(queue=hourly)
def rare(n: int) -> None:
    note("end", n=n)


@job(queue=hourly, **DEPLOYED)
def changed_rare(n: int) -> None:
    note("end", n=n)


if DEPLOYED:

    @job(queue=hourly)
    def new_rare(n: int) -> None:
        note("end", n=n)

    @job(queue="github")
    def added(n: int) -> None:
        note("end", n=n)
