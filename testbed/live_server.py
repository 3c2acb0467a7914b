"""Starts ``postroom live`` for a soak or a benchmark, and asks it for its health."""

import asyncio
import subprocess
from contextlib import suppress
from typing import Final

import aiohttp

from testbed.scene import Scene
from testbed.waiting import TIMEOUT

SECRET: Final = "the secret of a soak that anybody may know"


def start_server(scene: Scene, port: int) -> subprocess.Popen[bytes]:
    """Starts ``postroom live`` on this port."""
    return scene.start(
        "-m", "postroom", "live", "--app", "testbed.apps.empty", "--listen", str(port), POSTROOM_LIVE_SECRET=SECRET
    )


async def serving(port: int) -> None:
    """Waits until the live server on this port responds."""
    async with asyncio.timeout(TIMEOUT), aiohttp.ClientSession() as session:
        while True:
            with suppress(aiohttp.ClientError, OSError):
                async with session.get(f"http://127.0.0.1:{port}/live/health") as response:
                    await response.read()
                    return
            await asyncio.sleep(0.05)


async def position(port: int) -> str:
    """Returns the position of the latest event that the live server on this port has."""
    async with aiohttp.ClientSession() as session, session.get(f"http://127.0.0.1:{port}/live/health") as response:
        return str((await response.json())["position"])
