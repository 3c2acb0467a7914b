"""``python -m testbed.crowd PORT SECRET COUNT [PATH HELLO]``: so many WebSocket clients that cost next to nothing.

They are plain sockets, read by one loop. Each is a user of its own, and listens to ``all`` and ``user:N``. ``HELLO``
is what each sends first; an answer to it is awaited. Reads commands from its standard input, and answers each with a
line:

``until MARK``: the moment, by ``time.monotonic``, at which the last client had received this text
``delays COUNT``: reads so many events that contain ``"sent":MOMENT``; the seconds since then of each, as JSON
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
AT_ONCE = 200  # connections that are opened together
PORTS = 5000  # connections from each loopback address


def main() -> None:
    port, secret, count = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
    path, hello = sys.argv[4:] or ("/live/", "")
    clients: dict[int, socket.socket] = {}
    for first in range(0, count, AT_ONCE):
        opened = [_connect(port, secret, number, path) for number in range(first, min(first + AT_ONCE, count))]
        for client in opened:
            received = b""
            while b"\r\n\r\n" not in received:
                received += client.recv(65536)
            assert received.startswith(b"HTTP/1.1 101 "), received
            if hello:
                client.sendall(b"\x81" + bytes((0x80 | len(hello), 0, 0, 0, 0)) + hello.encode())
                while hello.encode() not in received.partition(b"\r\n\r\n")[2]:
                    received += client.recv(65536)
            client.setblocking(False)
            clients[client.fileno()] = client
    poll = select.epoll(count)
    for number in clients:
        poll.register(number, select.EPOLLIN)
    print("connected", flush=True)
    for line in sys.stdin:
        command, _, value = line.strip().partition(" ")
        if command == "until":
            print(_until(poll, clients, value.encode()), flush=True)
        else:
            print(json.dumps(_delays(poll, clients, int(value))), flush=True)


def _connect(port: int, secret: str, number: int, path: str) -> socket.socket:
    client = socket.create_connection(("127.0.0.1", port), source_address=(f"127.0.0.{1 + number // PORTS}", 0))
    token = issue(secret, number, ["all", f"user:{number}"])
    query = f"{'&' if '?' in path else '?'}user={number}"
    client.sendall(
        f"GET {path}{query} HTTP/1.1\r\nHost: localhost\r\nCookie: postroom_live={token}\r\n"
        "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
        f"Sec-WebSocket-Key: {b64encode(number.to_bytes(16, 'big')).decode()}\r\n\r\n".encode()
    )
    return client


def _until(poll: select.epoll, clients: dict[int, socket.socket], mark: bytes) -> float:
    waiting = dict.fromkeys(clients, b"")  # the end of what each has received: the mark may come in two parts
    while waiting:
        for number, _ in poll.poll():
            data = clients[number].recv(262_144)
            assert data, "the server has closed a connection"
            if number in waiting:
                data = waiting[number] + data
                if mark in data:
                    del waiting[number]
                else:
                    waiting[number] = data[-len(mark) :]
    return time.monotonic()


def _delays(poll: select.epoll, clients: dict[int, socket.socket], count: int) -> list[float]:
    found: list[float] = []
    while len(found) < count:
        for number, _ in poll.poll():
            data = clients[number].recv(262_144)
            now = time.monotonic()
            assert data, "the server has closed a connection"
            found += [now - float(sent) for sent in SENT.findall(data)]
    return found


if __name__ == "__main__":
    main()
