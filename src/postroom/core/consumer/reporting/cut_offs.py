"""Records the events that a shutdown has cut off, so that the list of problems can tell if that keeps happening.

The history has these attempts too. But it may be turned off, and lacks the grace period and the time limit."""

import asyncio
import logging
import os
import socket
import time
from typing import Final

import msgspec

from postroom.base.policy.cut_offs import CutOff
from postroom.base.wire.headers import name_of
from postroom.base.wire.message import Message, new_id
from postroom.brokers.base import Broker
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.recording.metrics_records import METRICS
from postroom.errors import BrokerError, PublishError

log = logging.getLogger("postroom")

PUBLISH_TIMEOUT: Final = 2.0
MAX_EVENTS: Final = 50


def find_running_events(executors: Executors) -> list[CutOff]:
    """Returns a ``CutOff`` for each running event or batch: the longest-running first, and at most ``MAX_EVENTS``."""
    now = time.time()
    cut_offs = []
    for executor in executors.all:
        if not executor.ready:
            continue
        for slot in executor.workload.busy():
            message = slot.event.delivery.message
            cut_off = CutOff(
                queue=slot.queue.name,
                event=message.id,
                name=name_of(message.headers),
                at=now,
                seconds=slot.seconds,
                grace=executors.grace,
                limit=slot.limit,
            )
            cut_offs.append(cut_off)
    cut_offs.sort(key=lambda cut_off: -cut_off.seconds)
    return cut_offs[:MAX_EVENTS]


async def record(broker: Broker, events: list[CutOff], release: str) -> None:
    """Appends the cut-off events, if any, to the metrics stream, and only logs a failure."""
    if not events:
        return
    fields = {"host": socket.gethostname(), "pid": os.getpid(), "at": time.time(), "queues": {}, "release": release}
    message = Message(new_id(), msgspec.json.encode(fields | {"cut_off": events}), {}, time.time())
    try:
        await asyncio.to_thread(broker.publish, METRICS, [message], 0, PUBLISH_TIMEOUT)
    except (BrokerError, PublishError) as error:
        log.warning(
            "this shutdown interrupted jobs, and that cannot be recorded for the health checks. The jobs themselves "
            "are not affected, so no action is needed. Reason: %s",
            error,
        )
