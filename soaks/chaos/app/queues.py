"""The queues of the round's plan."""

import os
import time
from pathlib import Path

import msgspec
from msgspec import Struct

import postroom
from postroom import Queue
from soaks.chaos import history, plan
from testbed.apps.record import folder

PLAN = msgspec.json.decode((folder() / plan.FILE).read_bytes(), type=plan.Plan)


class Job(Struct):
    """It takes ``work`` seconds. Until it is requeued, ``failures`` attempts fail, or it ``buries`` itself. If it is
    ``stubborn``, it ignores its soft time limit. If it ``crashes``, it ends its executor each time. The operator
    searches for its ``order``, and removes the events of a ``customer``. Its first run may ``hold`` its key, or
    its queue, for so many seconds."""

    key: str
    work: float
    failures: int = 0
    buries: bool = False
    stubborn: bool = False
    order: str = ""
    customer: str = ""
    crashes: bool = False
    hold: float = 0.0
    holds_queue: bool = False


def node() -> str:
    """Returns the role of this process. It is no constant, because simulated processes share their modules."""
    return os.environ["CHAOS_NODE"]


def repaired(event: str) -> Path:
    """The file that exists once the event has been requeued."""
    return folder() / f"repaired-{event}"


WORKLOADS = {workload.queue: workload for workload in PLAN.workloads}
QUEUES = {
    name: Queue(name, Job, **workload.queue_options)
    for name, workload in WORKLOADS.items()
    if not (workload.is_job or workload.is_task)  # these declare their own
}

history.write(history.Started(time.monotonic(), node(), str(Path(postroom.__file__).parent)))
