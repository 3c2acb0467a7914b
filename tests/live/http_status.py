"""Asks a live server whether it accepts a token."""

import httpx

from testbed.waiting import TIMEOUT
from tests.live.conftest import Server


def status(server: Server, its_token: str) -> int:
    headers = {"Postroom-Token": its_token}
    return httpx.get(f"{server.url}?now=1", headers=headers, timeout=TIMEOUT, trust_env=False).status_code
