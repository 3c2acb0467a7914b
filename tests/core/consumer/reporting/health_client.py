"""Asks a consumer's health endpoint."""

import http.client

from testbed.waiting import TIMEOUT


def status(port: int, path: str = "/healthz") -> int:
    """Returns the HTTP status of a GET request, or 0 if the connection is refused."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    except ConnectionRefusedError:
        return 0
    finally:
        connection.close()
