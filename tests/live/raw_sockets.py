"""Listens to a live server on a plain socket."""

import socket

from testbed.waiting import TIMEOUT
from tests.live.conftest import token

HEADERS = {
    "stream": "Accept: text/event-stream",
    "websocket": "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==",
}


def read_until(connection, *markers):
    """Reads from the socket until one of the markers has arrived."""
    data = b""
    while not any(marker in data for marker in markers):
        chunk = connection.recv(65536)
        assert chunk, "the server has closed the connection"
        data += chunk


def listen(server, transport):
    """Connects over the transport, waits for the first message, and returns the socket."""
    connection = socket.create_connection(("127.0.0.1", server.port), TIMEOUT)
    request = f"GET /live/ HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token()}\r\n{HEADERS[transport]}"
    connection.sendall(f"{request}\r\n\r\n".encode())
    read_until(connection, b"id: ", b'{"id":')
    return connection
