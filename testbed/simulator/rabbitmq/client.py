"""Connects Postroom's own RabbitMQ client to the simulated server. Only its sockets are replaced."""

import os
import socket
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

from postroom.brokers import connect
from postroom.brokers.rabbitmq import connecting, session  # noqa: F401 - it is imported once for all machines
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from testbed.simulator import sockets, system
from testbed.simulator.kernel import Process, current
from testbed.simulator.machine import Machine

from .connection import Connection
from .server import Server

URL = "amqp://guest:guest@simulated/%2F"


def use_rabbitmq(machine: Machine) -> Server:
    """Starts a server, and makes it the machine's broker. Call it before anything has used the broker."""
    server = Server()
    server_process = current().process

    async def open_socket(*_: object) -> sockets.Socket:
        client_end, server_end = sockets.socketpair()
        server_end.end.open_in(server_process)
        server_end.close()
        Connection(server, server_end)
        client_end.setblocking(False)
        return client_end

    os.environ["POSTROOM_BROKER"] = URL
    machine.broker = _connect(URL)
    system.replace(
        {
            connect: {"connect": _connect},
            connecting: {"_open_socket": open_socket},
            socket: {"getaddrinfo": lambda host, port, **_: [(socket.AF_INET, 0, 0, "", (host, port))]},
        }
    )
    return server


def _connect(url: str, *_: object, **__: object) -> BrokerOfEachProcess:
    return BrokerOfEachProcess(partial(RabbitMQBroker, url, None))


class BrokerOfEachProcess:
    """Stands for another broker object in each process. Simulated processes share Postroom's runtime, which keeps
    the broker, but they must not share connections."""

    def __init__(self, create: Callable[[], RabbitMQBroker]) -> None:
        self._brokers: defaultdict[Process, RabbitMQBroker] = defaultdict(create)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._brokers[current().process], name)
