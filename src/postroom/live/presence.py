"""Tells the application whose browsers are connected to this server, if it declares a queue named ``presence``."""

import asyncio
import logging
import os
import secrets
import socket
import time
from collections.abc import Callable, Iterable
from typing import Final

from postroom.errors import PostroomError
from postroom.extend import aqueue_json_publish, current

QUEUE: Final = "presence"
LOOK_EVERY: Final = 1.0  # seconds
REPEAT_EVERY: Final = 120.0  # seconds after which those who are still connected are reported again
AWAY_AFTER: Final = 5.0  # seconds: somebody who goes to another page has not left
LAST_REPORT_TIMEOUT: Final = 2.0  # seconds
AT_ONCE: Final = 1000  # users in one event

log = logging.getLogger("postroom.live")


async def report(users: Callable[[], Iterable[str]]) -> None:
    """Publishes to the queue ``presence`` which users have connected and which have left, until cancelled. Returns at
    once if the application does not declare that queue. ``users`` returns the users who are connected now.

    Users who stay connected are reported again every two minutes. So it does no lasting harm if the application loses
    a report. The last report says that this server has stopped."""
    if QUEUE not in current().registry.queues:
        return
    server = f"{socket.gethostname()[:60]}.{os.getpid()}.{secrets.token_hex(4)}"
    try:
        await _report_changes(server, users)
    except asyncio.CancelledError:
        try:
            async with asyncio.timeout(LAST_REPORT_TIMEOUT):
                await aqueue_json_publish(QUEUE, {"server": server, "came": [], "left": [], "stopped": True})
        except (PostroomError, TimeoutError) as error:
            log.warning("users who do not reconnect stay online for five minutes, as a report failed: %r", error)
        raise


async def _report_changes(server: str, users: Callable[[], Iterable[str]]) -> None:
    reported: dict[str, float] = {}  # when these users were last reported,
    connected: dict[str, float] = {}  # and when they were last connected
    while True:
        now = time.monotonic()
        present = {user for user in users() if user}
        connected.update(dict.fromkeys(present & reported.keys(), now))
        came = [user for user in present if reported.get(user, float("-inf")) <= now - REPEAT_EVERY][:AT_ONCE]
        left = [user for user, last in connected.items() if last < now - AWAY_AFTER][:AT_ONCE]
        if came or left:
            try:
                await aqueue_json_publish(QUEUE, {"server": server, "came": came, "left": left})
            except PostroomError as error:  # the next look finds the same changes
                log.warning(
                    "postroom live cannot publish who is online, so that list may be out of date. Postroom keeps "
                    "trying. Reason: %s",
                    error,
                )
            else:
                reported.update(dict.fromkeys(came, now))
                connected.update(dict.fromkeys(came, now))
                for user in left:
                    del reported[user], connected[user]
        await asyncio.sleep(LOOK_EVERY)
