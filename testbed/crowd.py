"""``python -m testbed.crowd PORT SECRET COUNT [PATH HELLO]`` opens COUNT lightweight WebSocket clients.

The clients are plain sockets that one loop reads. Each is a different user, and listens to ``all`` and ``user:N``.
With ``HELLO``, each client first sends that text and waits for its echo. The program then reads commands from
standard input, and prints one line for each:

- ``until MARK`` prints the ``time.monotonic()`` at which the last client received the text MARK.
- ``delays COUNT`` reads COUNT events that contain ``"sent":TIME``, and prints their latencies in seconds as JSON.
"""

import json
import re
import select
import socket
import sys
import time
from base64 import b64encode

from postroom.live.token import issue

SENT = re.compile(rb'"sent":([0-9.]+)')
BATCH_SIZE = 200  # connections that are opened together
CONNECTIONS_PER_ADDRESS = 5000


def main() -> None:
    port, secret, count = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
    path, hello = sys.argv[4:] or ("/live/", "")
    clients: dict[int, socket.socket] = {}
    for first in range(0, count, BATCH_SIZE):
        batch = [_connect(port, secret, number, path) for number in range(first, min(first + BATCH_SIZE, count))]
        for client in batch:
            response = b""
            while b"\r\n\r\n" not in response:
                response += client.recv(65536)
            assert response.startswith(b"HTTP/1.1 101 "), response
            if hello:
                client.sendall(b"\x81" + bytes((0x80 | len(hello), 0, 0, 0, 0)) + hello.encode())
                while hello.encode() not in response.partition(b"\r\n\r\n")[2]:
                    response += client.recv(65536)
            client.setblocking(False)
            clients[client.fileno()] = client
    poll = select.epoll(count)
    for number in clients:
        poll.register(number, select.EPOLLIN)
    print("connected", flush=True)
    for line in sys.stdin:
        command, _, value = line.strip().partition(" ")
        if command == "until":
            print(_wait_for_mark(poll, clients, value.encode()), flush=True)
        else:
            print(json.dumps(_measure_delays(poll, clients, int(value))), flush=True)


def _connect(port: int, secret: str, number: int, path: str) -> socket.socket:
    client = socket.create_connection(
        ("127.0.0.1", port), source_address=(f"127.0.0.{1 + number // CONNECTIONS_PER_ADDRESS}", 0)
    )
    token = issue(secret, number, ["all", f"user:{number}"])
    query = f"{'&' if '?' in path else '?'}user={number}"
    client.sendall(
        f"GET {path}{query} HTTP/1.1\r\nHost: localhost\r\nCookie: postroom_live={token}\r\n"
        "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
        f"Sec-WebSocket-Key: {b64encode(number.to_bytes(16, 'big')).decode()}\r\n\r\n".encode()
    )
    return client


def _wait_for_mark(poll: select.epoll, clients: dict[int, socket.socket], mark: bytes) -> float:
    tails = dict.fromkeys(clients, b"")  # The mark may be split between two reads.
    while tails:
        for descriptor, _ in poll.poll():
            data = clients[descriptor].recv(262_144)
            assert data, "the server has closed a connection"
            if descriptor in tails:
                data = tails[descriptor] + data
                if mark in data:
                    del tails[descriptor]
                else:
                    tails[descriptor] = data[-len(mark) :]
    return time.monotonic()


def _measure_delays(poll: select.epoll, clients: dict[int, socket.socket], count: int) -> list[float]:
    delays: list[float] = []
    while len(delays) < count:
        for descriptor, _ in poll.poll():
            data = clients[descriptor].recv(262_144)
            now = time.monotonic()
            assert data, "the server has closed a connection"
            delays += [now - float(sent_at) for sent_at in SENT.findall(data)]
    return delays


if __name__ == "__main__":
    main()
