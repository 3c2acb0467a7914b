"""What a waiting job does: one request to the HTTP server on the loopback port ORDERS_PORT."""

import asyncio
import os
from contextlib import closing
from http.client import HTTPConnection

PORT = int(os.environ.get("ORDERS_PORT", "0"))


def get(number: int) -> None:
    with closing(HTTPConnection("127.0.0.1", PORT, timeout=30)) as connection:
        connection.request("GET", f"/{number}")
        connection.getresponse().read()


async def aget(number: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", PORT)
    with closing(writer):
        writer.write(b"GET /%d HTTP/1.0\r\n\r\n" % number)
        await reader.read()
