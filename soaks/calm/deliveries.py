"""Counts the jobs that RabbitMQ delivers, from the frames that pass a proxy. So the count needs no help from
Postroom, and includes the copies that a worker publishes."""

import asyncio
import re
import struct
from collections import defaultdict

from pika import frame, spec

JOB_QUEUES = "^(?!amq[.])(?!postroom[.](?!urgent[.]))(?!.*[.](stream|dead|members)$)."
"""Matches the names of queues with jobs, and their routing keys. RabbitMQ's policies understand it too."""
CONTROL_EXCHANGE = "postroom.control"
FRAME_HEADER = struct.Struct(">BHI")  # type, channel, size of the content


class DeliveryCounter:
    """``feed`` is the tap for the traffic from RabbitMQ to the workers."""

    def __init__(self) -> None:
        self.count = 0
        self._buffers: dict[object, bytearray] = defaultdict(bytearray)

    def feed(self, chunk: bytes) -> None:
        buffer = self._buffers[asyncio.current_task()]  # The proxy reads each connection in a task of its own.
        buffer += chunk
        while len(buffer) >= FRAME_HEADER.size:
            kind, _, size = FRAME_HEADER.unpack_from(buffer)
            end = FRAME_HEADER.size + size + 1
            if len(buffer) < end:
                return
            if kind == spec.FRAME_METHOD:
                _, method_frame = frame.decode_frame(bytes(buffer[:end]))
                self.count += _delivers_a_job(method_frame.method)
            del buffer[:end]


def _delivers_a_job(method: object) -> bool:
    if not isinstance(method, spec.Basic.Deliver | spec.Basic.GetOk) or method.exchange == CONTROL_EXCHANGE:
        return False
    return re.match(JOB_QUEUES, method.routing_key) is not None
