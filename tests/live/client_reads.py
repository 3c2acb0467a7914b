"""Reads events from a live server over each transport."""

import asyncio
from typing import Any

import aiohttp

from testbed.live_client import LiveClient, Transport
from testbed.waiting import TIMEOUT
from tests.live.conftest import Server

TRANSPORTS: tuple[Transport, ...] = ("websocket", "stream", "poll")


async def take(client: LiveClient, count: int) -> list[Any]:
    """Waits for the client's next ``count`` events, and returns them."""
    events: list[Any] = []
    async with asyncio.timeout(TIMEOUT):
        async for event in client:
            events.append(event)
            if len(events) == count:
                break
    return events


async def position(server: Server) -> str:
    """Returns the position of the server's latest event."""
    async with aiohttp.ClientSession() as session, session.get(f"{server.url}health") as response:
        return str((await response.json())["position"])
