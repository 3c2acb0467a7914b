"""``python -m soaks.apps.live_hostile PORT SECRET POSITION COUNT``: so many clients of a live server that never
read, and as many that flood it with requests."""

import asyncio
import itertools
import socket
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import uvloop

from postroom.live.token import issue

PORT, SECRET, POSITION, COUNT = int(sys.argv[1]), sys.argv[2], sys.argv[3], int(sys.argv[4])
WEBSOCKET: Final = (
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)
STREAM: Final = "Accept: text/event-stream\r\n"
PING: Final = b"\x89\x80\0\0\0\0"


def request(user: int, headers: str = "", since: str = "", good: bool = True) -> bytes:
    token = issue(SECRET if good else "another secret of 32 characters.", user, ["all"])
    return f"GET /live/?since={since} HTTP/1.1\r\nHost: x\r\nCookie: postroom_live={token}\r\n{headers}\r\n".encode()


async def open_connection(buffer: int = 0) -> socket.socket:
    """With a small buffer, nearly all that is not read stays with the server."""
    client = socket.socket()
    if buffer:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer)
    client.setblocking(False)
    await asyncio.get_running_loop().sock_connect(client, ("127.0.0.1", PORT))
    return client


async def never_read(number: int) -> None:
    """Comes back when it is thrown out, and asks for all that it has missed."""
    loop = asyncio.get_running_loop()
    since = ""
    while True:
        with await open_connection(2048) as client:
            await loop.sock_sendall(client, request(number, (WEBSOCKET, STREAM)[number % 2], since))
            since = POSITION
            gone = loop.create_future()
            poll = asyncio.create_task(watch(client, gone))
            await gone
            poll.cancel()
        await asyncio.sleep(1)


async def watch(client: socket.socket, gone: asyncio.Future[None]) -> None:
    """Whether the server has reset the connection, without reading from it."""
    while not client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        await asyncio.sleep(1)
    gone.set_result(None)


async def ask_again(number: int, data: bytes) -> None:
    """The next request as soon as there is an answer."""
    loop = asyncio.get_running_loop()
    with await open_connection() as client:
        while True:
            await loop.sock_sendall(client, data)
            if not await loop.sock_recv(client, 262_144):
                return


async def bad_token(number: int) -> None:
    await ask_again(number, request(number, good=False))


async def good_token(number: int) -> None:
    await ask_again(number, request(number))


async def all_that_was_missed(number: int) -> None:
    await ask_again(number, request(number, since=POSITION))


async def connect_again(number: int) -> None:
    """A connection for each request, which does not wait for its answer."""
    with await open_connection() as client:
        await asyncio.get_running_loop().sock_sendall(client, request(number, good=number % 2 == 0))
        await asyncio.sleep(0.5)


async def many_at_once(number: int) -> None:
    """Requests without end on one connection, and no answer is read."""
    await send_for_ever(request(number) * 10, b"")


async def pings(number: int) -> None:
    """A WebSocket that sends nothing but pings, and does not read the answers."""
    await send_for_ever(PING * 1000, request(number, WEBSOCKET))


async def send_for_ever(data: bytes, first: bytes) -> None:
    loop = asyncio.get_running_loop()
    with await open_connection(2048) as client:
        await loop.sock_sendall(client, first)
        while True:
            await loop.sock_sendall(client, data)


SHARES: Final[dict[Callable[[int], Awaitable[None]], int]] = {
    bad_token: 6,
    good_token: 6,
    all_that_was_missed: 4,
    many_at_once: 2,
    connect_again: 1,
    pings: 1,
}
FLOODS: Final = [each for each, share in SHARES.items() for _ in range(share)]


async def flood(number: int) -> None:
    for turn in itertools.count():
        with suppress(OSError):
            await FLOODS[number % len(FLOODS)](number)
        if turn % 10 == 9:
            await asyncio.sleep(0.1)


async def main() -> None:
    async with asyncio.TaskGroup() as group:
        for number in range(COUNT):
            group.create_task(never_read(1_000_000 + number))
            group.create_task(flood(2_000_000 + number))


if __name__ == "__main__":
    uvloop.run(main())
