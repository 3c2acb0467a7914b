"""``python -m soaks.load PORT PATH RATE SECONDS``: sends RATE GET requests per second.

Prints a line for each request: when it was sent (seconds since the epoch), how long it took (seconds), and its
status, or 0 if there was none. Requests do not wait for one another, so a server that hangs gets all of them, as from
real users.
"""

import asyncio
import sys
import time

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Load:
    """Connections are kept and used again, and opened where all are busy."""

    def __init__(self, port: int, path: str) -> None:
        self._port = port
        self._request = f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
        self._idle: list[Connection] = []

    async def run(self, rate: float, seconds: float) -> None:
        """Sends the requests, and prints what became of them."""
        start = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for number in range(int(rate * seconds)):
                await asyncio.sleep(start + number / rate - time.monotonic())
                group.create_task(self._one())

    async def _one(self) -> None:
        at, start = time.time(), time.monotonic()
        try:
            status = await asyncio.wait_for(self._answered(), 60)
        except (OSError, EOFError, TimeoutError) as error:
            sys.stderr.write(f"{type(error).__name__}: {error}\n")
            status = 0
        print(f"{at:.4f} {time.monotonic() - start:.5f} {status}")

    async def _answered(self) -> int:
        connection = self._idle.pop() if self._idle else await asyncio.open_connection("127.0.0.1", self._port)
        reader, writer = connection
        writer.write(self._request)
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        _, found, rest = head.partition(b"content-length: ")
        if not found:
            raise EOFError(f"an answer of unknown length: {head!r}")
        await reader.readexactly(int(rest.split()[0]))
        self._idle.append(connection)
        return int(head.split()[1])


if __name__ == "__main__":
    _, its_port, its_path, its_rate, its_seconds = sys.argv
    asyncio.run(Load(int(its_port), its_path).run(float(its_rate), float(its_seconds)))
