"""Reads events from a live server over each transport."""

import asyncio
from typing import Any

import aiohttp

from testbed.live_client import LiveClient, Transport
from testbed.waiting import TIMEOUT
from tests.live.conftest import Server

TRANSPORTS: tuple[Transport, ...] = ("websocket", "stream", "poll")


async def take(client: LiveClient, count: int) -> list[Any]:
    """The next events."""
    received: list[Any] = []
    async with asyncio.timeout(TIMEOUT):
        async for event in client:
            received.append(event)
            if len(received) == count:
                break
    return received


async def position(server: Server) -> str:
    """That of the latest event."""
    async with aiohttp.ClientSession() as session, session.get(f"{server.url}health") as answer:
        return str((await answer.json())["position"])
