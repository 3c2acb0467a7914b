"""Asks a live server whether it accepts a token."""

import httpx

from testbed.waiting import PATIENCE
from tests.live.conftest import Server


def status(server: Server, its_token: str) -> int:
    headers = {"Postroom-Token": its_token}
    return httpx.get(f"{server.url}?now=1", headers=headers, timeout=PATIENCE, trust_env=False).status_code
