"""A client that disconnects or stalls while the server writes to it does not affect the other clients."""

import asyncio
import socket
import struct
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import uvloop

from postroom import send_event
from postroom.live.hub import SENT_TOGETHER
from tests.live.conftest import Server
from tests.live.raw_sockets import HEADERS, listen, read_until

TURNS = 8
"""The number of turns of the server's event loop that the burst takes."""


def shut_down(connection):
    connection.shutdown(socket.SHUT_WR)


def reset(connection):
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


def send_burst():
    for number in range(TURNS * SENT_TOGETHER):
        send_event(number, to="all")
    send_event("last", to="all")


@pytest.mark.medium
@pytest.mark.parametrize("broker_url", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    ("loop", "transport", "leave"),
    [
        (asyncio, "stream", shut_down),
        (asyncio, "websocket", reset),
        *((uvloop, transport, leave) for transport in HEADERS for leave in (shut_down, reset)),
    ],
)
def test_clients_leave_during_a_burst_of_events(broker_url, loop, transport, leave):
    with ExitStack() as stack:
        server = Server(broker_url, new_loop=loop.new_event_loop)
        stack.callback(server.stop)
        staying, *leaving = (stack.enter_context(listen(server, transport)) for _ in range(TURNS))

        def leave_one_in_each_turn():
            leave(leaving.pop())
            if leaving:
                asyncio.get_running_loop().call_soon(leave_one_in_each_turn)

        def begin():
            with ThreadPoolExecutor() as pool:  # send_event refuses to block an event loop.
                pool.submit(send_burst).result()
            leave_one_in_each_turn()

        server.while_paused(begin)
        read_until(staying, b'"last"')


@pytest.mark.parametrize("broker_url", ["sqlite"], indirect=True)
def test_stalled_clients_share_the_memory_of_a_burst(broker_url):
    clients, events, size = 40, 16, 50_000

    def send():
        for _ in range(events):
            send_event("x" * size, to="all")

    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        server = Server(broker_url, new_loop=uvloop.new_event_loop)
        stack.callback(server.stop)
        stalled = [stack.enter_context(listen(server, "stream")) for _ in range(clients)]
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        server.while_paused(lambda: pool.submit(send).result())
        for connection in stalled:
            read_until(connection, b"xxx")
        assert tracemalloc.get_traced_memory()[0] < clients * events * size / 4
