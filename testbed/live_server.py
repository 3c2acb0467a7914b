"""Starts ``postroom live`` for a soak or a benchmark, and asks it for its health."""

import asyncio
import subprocess
from contextlib import suppress
from typing import Final

import aiohttp

from testbed.scene import Scene
from testbed.waiting import TIMEOUT

SECRET: Final = "the secret of a soak that anybody may know"


def start_server(here: Scene, port: int) -> "subprocess.Popen[bytes]":
    """``postroom live`` on this port."""
    return here.start(
        "-m", "postroom", "live", "--app", "testbed.apps.empty", "--listen", str(port), POSTROOM_LIVE_SECRET=SECRET
    )


async def serving(port: int) -> None:
    """Returns when the live server on this port answers."""
    async with asyncio.timeout(TIMEOUT), aiohttp.ClientSession() as session:
        while True:
            with suppress(aiohttp.ClientError, OSError):
                async with session.get(f"http://127.0.0.1:{port}/live/health") as answer:
                    await answer.read()
                    return
            await asyncio.sleep(0.05)


async def position(port: int) -> str:
    """That of the latest event, from the live server on this port."""
    async with aiohttp.ClientSession() as session, session.get(f"http://127.0.0.1:{port}/live/health") as answer:
        return str((await answer.json())["position"])
