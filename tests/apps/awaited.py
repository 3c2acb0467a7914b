"""Jobs and a flow whose results are awaited. On RabbitMQ they are kept in an SQLite file."""

import os
from dataclasses import dataclass

from postroom import Drop, Run, current_event, flow, job

from .acts import folder, gate

if os.environ["POSTROOM_BROKER"].startswith("amqp"):
    from sqlalchemy import create_engine

    from postroom.sqlalchemy import bind

    bind(create_engine(f"sqlite:///{folder()}/application.db"))


@dataclass
class Sum:
    total: int


@job(keep_results=60, max_attempts=2, backoff=0.01)
def add(a: int, b: int, do: str = "") -> Sum:
    if do == "wait":
        gate({})
    if do == "drop":
        raise Drop("nobody needs it")
    if do == "fail" or (do == "fail once" and current_event().attempt == 1):
        raise ValueError("no luck")
    return Sum(a + b)


@flow
def double(run: Run, number: int) -> Sum:
    run.sleep(0.01)
    return run.step(add, number, number)
