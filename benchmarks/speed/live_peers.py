"""The live server beside others that send events to browsers: nchan, Socket.IO and Django Channels.

Each server is one process; Channels also needs Redis. Each gets the same events, published together, and the
time runs until all clients have them. Only nchan and Socket.IO keep messages for clients that were away; there, as
here, that is switched on.
"""

import json
import os
import shutil
import socket
import statistics
import subprocess
import time
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path

from benchmarks.speed.bench import PEERS_PYTHON
from benchmarks.speed.live import read_answer
from postroom import configure
from postroom.base.wire.message import Message, new_id
from postroom.live.send import EVENTS, TO
from testbed.live_server import SECRET, start_server
from testbed.processes import pss
from testbed.rabbit import free_ports
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, scene, until
from testbed.waiting import TIMEOUT

CLIENTS = 2000
EVENTS_TOGETHER = 20
ROUNDS = 3
OURS = "postroom"

NCHAN = """
load_module modules/ngx_nchan_module.so;
daemon off; master_process off; pid {folder}/pid; error_log {folder}/error.log;
events {{ worker_connections 20000; }}
http {{
    access_log off;
    nchan_message_timeout 1h;
    nchan_message_buffer_length 10000;
    client_body_temp_path {folder}; proxy_temp_path {folder}; fastcgi_temp_path {folder};
    uwsgi_temp_path {folder}; scgi_temp_path {folder};
    server {{
        listen 127.0.0.1:{port} backlog=4096;
        location /live/ {{ nchan_subscriber websocket; nchan_channel_id all; }}
        location /publish {{ nchan_publisher; nchan_channel_id all; }}
    }}
}}
"""


def run(short: bool = False) -> Result:
    """Three rounds of 20 events to 2,000 clients, for each that is installed; to 200 in the short form."""
    result = Result("live-peers")
    clients = CLIENTS // 10 if short else CLIENTS
    seconds = {
        name: found for name, start in SYSTEMS.items() if (found := _measure(name, start, clients)) is not None
    }
    result.note(missing=[name for name in SYSTEMS if name not in seconds])
    result.note(
        messages_per_second={name: round(EVENTS_TOGETHER * clients / each[0]) for name, each in seconds.items()}
    )
    result.note(client_kb={name: round(each[1], 1) for name, each in seconds.items()})
    result.aim_at_least("others", len(seconds) - 1, 1)
    best = min((each[0] for name, each in seconds.items() if name != OURS), default=float("nan"))
    result.aim_at_least("times_as_fast_as_the_best", best / seconds[OURS][0], 1)
    return result


Publish = Callable[[list[str]], None]


def _measure(name: str, start: Callable[[Scene, int], Started | None], clients: int) -> tuple[float, float] | None:
    """The median of the seconds for one round, and what a client takes in KB. None if it is not installed."""
    with scene("sqlite") as here:
        (port,) = free_ports(1)
        started = start(here, port)
        if started is None:
            progress(f"{name} is not installed")
            return None
        server, path, hello, publish = started
        if not until(lambda: _listens(port), TIMEOUT):
            raise RuntimeError(f"{name} does not start:\n{here.log()[-3000:]}")
        before = pss(server.pid)
        crowd = here.talk_to("-m", "testbed.crowd", str(port), SECRET, str(clients), path, hello)
        assert crowd.stdin is not None
        read_answer(here, crowd)
        size = 1024 * (pss(server.pid) - before) / clients
        rounds = []
        for _ in range(ROUNDS + 1):
            marks = [new_id() for _ in range(EVENTS_TOGETHER)]
            crowd.stdin.write(f"until {marks[-1]}\n")
            crowd.stdin.flush()
            begun = time.monotonic()
            publish([f'{{"type":"message","mark":"{mark}"}}' for mark in marks])
            rounds.append(float(read_answer(here, crowd)) - begun)
        progress(f"{name}: {' '.join(f'{1000 * each:.0f}' for each in rounds)} ms")
        return statistics.median(rounds[1:]), size  # the first is for warming up


Started = tuple["subprocess.Popen[bytes]", str, str, Publish]


def _ours(here: Scene, port: int) -> Started:
    configure(broker=here.url)
    broker = here.broker()

    def publish(texts: list[str]) -> None:
        now = time.time()
        broker.publish(EVENTS, [Message(new_id(), text.encode(), {TO: "all"}, now) for text in texts], 0, TIMEOUT)

    return start_server(here, port), "/live/", "", publish


def _nchan(here: Scene, port: int) -> Started | None:
    if not Path("/usr/lib/nginx/modules/ngx_nchan_module.so").exists():  # Debian's package libnginx-mod-nchan
        return None
    config = here.folder / "nginx.conf"
    config.write_text(NCHAN.format(folder=here.folder, port=port))
    server = here.start_program("/usr/sbin/nginx", "-p", "/usr/share/nginx", "-c", os.fspath(config))
    connection = HTTPConnection("127.0.0.1", port, TIMEOUT)

    def publish(texts: list[str]) -> None:
        for text in texts:
            connection.request("POST", "/publish", text)
            connection.getresponse().read()

    return server, "/live/", "", publish


def _socketio(here: Scene, port: int) -> Started | None:
    if not (ROOT / ".venv-peers/node_modules/socket.io").exists():
        return None
    server = here.start_program("node", "benchmarks/peers/socketio.cjs", str(port))
    # "40" is Socket.IO's CONNECT: https://socket.io/docs/v4/socket-io-protocol
    return server, "/socket.io/?EIO=4&transport=websocket", "40", _posting(port)


def _channels(here: Scene, port: int) -> Started | None:
    missing = subprocess.run([PEERS_PYTHON, "-c", "import channels_redis, uvicorn"], capture_output=True, check=False)
    redis = shutil.which("redis-server")
    if missing.returncode or redis is None:
        return None
    (redis_port,) = free_ports(1)
    here.start_program(
        redis, "--port", str(redis_port), "--bind", "127.0.0.1", "--save", "", "--dir", str(here.folder)
    )
    words = (
        "benchmarks.peers.channels:app",
        "--port",
        str(port),
        "--no-access-log",
        "--backlog",
        "4096",
        "--ws-ping-interval",
        "600",
    )
    server = here.start_program(
        *(os.fspath(PEERS_PYTHON), "-m", "uvicorn", "--log-level", "warning", *words),
        REDIS_URL=f"redis://127.0.0.1:{redis_port}",
    )
    return server, "/live/", "", _posting(port)


def _listens(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def _posting(port: int) -> Publish:
    def publish(texts: list[str]) -> None:
        connection = HTTPConnection("127.0.0.1", port, TIMEOUT)
        connection.request("POST", "/", json.dumps(texts))
        connection.getresponse().read()
        connection.close()

    return publish


SYSTEMS: dict[str, Callable[[Scene, int], Started | None]] = {
    OURS: _ours,
    "nchan": _nchan,
    "socket.io": _socketio,
    "channels": _channels,
}
