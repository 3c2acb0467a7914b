"""The live server behind nginx, configured as the documentation says."""

import asyncio
import os
import re
import ssl
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import aiohttp
import httpx
import pytest
import trustme

from postroom import asend_event
from testbed.live_client import LiveClient
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT, eventually
from tests.docs.pages import ROOT, blocks
from tests.live.client_reads import TRANSPORTS, position, take
from tests.live.conftest import Server, token


@pytest.fixture
def nginx(nginx_installed: None, tmp_path: Path) -> Iterator[Callable[[list[int]], tuple[int, int]]]:
    """Starts nginx before the live servers with these ports, and returns its own, without and with TLS."""
    running: list[subprocess.Popen[bytes]] = []

    def start(servers: list[int]) -> tuple[int, int]:
        port, secure, redirecting = free_ports(3)
        (shown,) = [block.text for block in blocks(ROOT / "docs/how-to/nginx.md") if block.language == "nginx"]
        shown = re.sub(r"127\.0\.0\.1:800([12])", lambda found: f"127.0.0.1:{servers[int(found[1]) - 1]}", shown)
        authority = trustme.CA()
        authority.cert_pem.write_to_path(os.fspath(tmp_path / "authority.pem"))
        certificate = authority.issue_cert("127.0.0.1")
        certificate.cert_chain_pems[0].write_to_path(os.fspath(tmp_path / "fullchain.pem"))
        certificate.private_key_pem.write_to_path(os.fspath(tmp_path / "privkey.pem"))
        shown = shown.replace("/etc/ssl/shop", os.fspath(tmp_path))
        shown = shown.replace("listen 80;", f"listen 127.0.0.1:{redirecting};")
        shown = shown.replace("listen 443", f"listen 127.0.0.1:{port}; listen 127.0.0.1:{secure}")
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        own = "".join(f"{kind}_temp_path {tmp_path};" for kind in kinds)
        config = tmp_path / "nginx.conf"
        config.write_text(
            f"daemon off; pid {tmp_path}/pid; error_log {tmp_path}/error.log; events {{}}"
            f" http {{ access_log off; {own} {shown} }}"
        )
        running.append(subprocess.Popen(["nginx", "-p", os.fspath(tmp_path), "-c", os.fspath(config)]))
        eventually(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text())
        return port, secure

    yield start
    for process in running:
        process.terminate()
        process.wait(TIMEOUT)


def test_events_pass_at_once_and_a_server_may_die(
    start: Callable[..., Server], nginx: Callable[[list[int]], tuple[int, int]]
) -> None:
    servers = [start(), start()]
    url = f"http://127.0.0.1:{nginx([server.port for server in servers])[0]}/live/"

    async def listen() -> None:
        since = await position(servers[0])
        async with asyncio.TaskGroup() as tasks:
            listening = [tasks.create_task(receive(kind, since)) for kind in (*TRANSPORTS, *TRANSPORTS)]
            for number in range(20):
                if number == 10:
                    await asyncio.to_thread(servers[0].stop)
                await asend_event(number, to="all")
        assert [task.result() for task in listening] == [list(range(20))] * 6

    async def receive(kind: str, since: str) -> list[object]:
        async with LiveClient(url, token(), since, kind) as client:  # type: ignore[arg-type]
            return await take(client, 20)

    asyncio.run(listen())


def test_pages_behind_it_have_its_origin(
    start: Callable[..., Server], nginx: Callable[[list[int]], tuple[int, int]]
) -> None:
    port, _ = nginx([start().port, 1])

    async def ask() -> None:
        headers = {
            "Cookie": f"postroom_live={token()}",
            "Origin": "http://www.example.com",
            "Host": "www.example.com",
        }
        async with aiohttp.ClientSession(headers=headers) as session:
            async with session.get(f"http://127.0.0.1:{port}/live/") as answer:
                assert answer.status == 200
            async with session.get(f"http://127.0.0.1:{port}/live/", headers={"Host": "other.example.com"}) as answer:
                assert answer.status == 403

    asyncio.run(ask())


def test_browsers_get_http2_and_an_event_source_waits_for_a_server(
    start: Callable[..., Server], nginx: Callable[[list[int]], tuple[int, int]], tmp_path: Path
) -> None:
    server = start()
    _, port = nginx([server.port, 1])
    trusted = ssl.create_default_context(cafile=tmp_path / "authority.pem")
    with httpx.Client(http2=True, verify=trusted, base_url=f"https://127.0.0.1:{port}/live/") as browser:
        answer = browser.get("", headers={"Cookie": f"postroom_live={token()}"})
        assert (answer.status_code, answer.http_version) == (200, "HTTP/2")
        server.stop()
        assert browser.get("").status_code == 503
        waits = browser.get("", headers={"Accept": "text/event-stream"})
        assert (waits.status_code, waits.headers["Content-Type"]) == (200, "text/event-stream")
        assert waits.text == "retry: 2000\n\n"
