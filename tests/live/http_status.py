"""Asks a live server whether it accepts a token."""

import httpx

from testbed.waiting import TIMEOUT
from tests.live.conftest import Server


def status(server: Server, token: str) -> int:
    """Returns the HTTP status with which the server answers a poll with this token."""
    headers = {"Postroom-Token": token}
    return httpx.get(f"{server.url}?now=1", headers=headers, timeout=TIMEOUT, trust_env=False).status_code
