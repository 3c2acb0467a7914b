"""Live servers record in the broker that they run, so that a process on any host can tell when none does."""

import asyncio
import logging
import socket
import time
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.system.threads import in_background
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.stream import RECENT_SUFFIX
from postroom.errors import PostroomError
from postroom.extend import Broker

STREAM: Final = "live-servers" + RECENT_SUFFIX
INTERVAL: Final = 15.0  # seconds between the heartbeats of ``postroom live``
MOUNTED_INTERVAL: Final = 3600.0  # seconds between those of a server that is mounted in a web application
WRITE_TIMEOUT: Final = 5.0

log = logging.getLogger("postroom.live")


class Heartbeat(Struct, frozen=True):
    """``port`` is None for a server that is mounted in a web application, which starts it only for a browser."""

    host: str
    port: int | None


async def beat(broker: Broker, port: int | None) -> None:
    """Appends a heartbeat to ``STREAM`` periodically, until cancelled. ``port`` is None for a mounted server, which
    does so only once an hour. A PostroomError is only logged."""
    body = msgspec.json.encode(Heartbeat(socket.gethostname(), port))

    def append() -> None:
        broker.publish(STREAM, [Message(new_id(), body, {}, time.time())], 0, WRITE_TIMEOUT)

    failed = False
    while True:
        try:
            await asyncio.wrap_future(in_background(append))  # a shutdown does not wait for it
        except PostroomError as error:
            if not failed:
                log.warning(
                    "postroom live cannot record that it runs, so health checks may report it as down: %s", error
                )
            failed = True
        else:
            failed = False
        await asyncio.sleep(MOUNTED_INTERVAL if port is None else INTERVAL)
