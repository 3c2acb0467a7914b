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

TIMEOUT: Final = 2.0
MAX_EVENTS: Final = 50


def still_running(executors: Executors) -> list[CutOff]:
    """Returns a ``CutOff`` for each running event or batch: the longest-running first, and at most ``MAX_EVENTS``."""
    now, found = time.time(), []
    for busy in (busy for executor in executors.all if executor.ready for busy in executor.workload.busy()):
        message = busy.event.delivery.message
        found.append(
            CutOff(
                busy.queue.name, message.id, name_of(message.headers), now, busy.seconds, executors.grace, busy.limit
            )
        )
    return sorted(found, key=lambda each: -each.seconds)[:MAX_EVENTS]


async def record(broker: Broker, events: list[CutOff], release: str) -> None:
    """Appends the cut-off events, if any, to the metrics stream, and only logs a failure. The record has no counts,
    and release 0.2 and earlier can read it too."""
    if not events:
        return
    fields = {"host": socket.gethostname(), "pid": os.getpid(), "at": time.time(), "queues": {}, "release": release}
    message = Message(new_id(), msgspec.json.encode(fields | {"cut_off": events}), {}, time.time())
    try:
        await asyncio.to_thread(broker.publish, METRICS, [message], 0, TIMEOUT)
    except (BrokerError, PublishError) as error:
        log.warning("the jobs that this shutdown has cut off cannot be recorded: %s", error)
