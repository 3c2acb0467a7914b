"""A consumer in a process of its own, which can be killed. It is driven as ``consumer.Consumer`` is."""

import multiprocessing
import os
import pickle
import signal
from collections.abc import Sequence
from multiprocessing.connection import Connection
from typing import Any

from postroom.base.wire.message import Headers, Message
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.session import Delivery
from testbed.waiting import TIMEOUT
from tests.frozen import freeze

from .consumer import Consumer

FORKS = multiprocessing.get_context("forkserver")
"""Starts each process as a fork of one that has imported this module and the brokers."""
FORKS.set_forkserver_preload(
    [__name__, *(f"postroom.brokers.{kind}.broker" for kind in ("sqlite", "rabbitmq", "postgresql"))]
)


class RemoteConsumer:
    """A proxy for a ``Consumer`` in a child process, which can also publish and peek.

    The tag of a delivery is its index in the child's list of deliveries.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._pipe, child_pipe = FORKS.Pipe()
        self._process = FORKS.Process(target=serve, args=(url, child_pipe), daemon=True)
        self._process.start()
        child_pipe.close()
        self.name = f"conformance-{self._process.pid}"

    def publish(self, queue: str, messages: Sequence[Message], delay: float = 0, timeout: float = 30) -> None:
        self._call("publish", queue, messages, delay, timeout)

    def peek(self, queue: str, limit: int) -> list[Message]:
        return self._call("peek", queue, limit)  # type: ignore[no-any-return]

    def subscribe(self, queue: str, prefetch: int) -> None:
        self._call("subscribe", queue, prefetch)

    def subscribe_ordered(self, queue: str, prefetch: int) -> None:
        self._call("subscribe_ordered", queue, prefetch)

    def subscribe_limited(self, queue: str, prefetch: int) -> None:
        self._call("subscribe_limited", queue, prefetch)

    def unsubscribe(self, queue: str) -> None:
        self._call("unsubscribe", queue)

    def take(self, queue: str, count: int, prefetch: int = 0, timeout: float = TIMEOUT) -> list[Delivery]:
        return self._call("take", queue, count, prefetch, timeout)  # type: ignore[no-any-return]

    def next(self, queue: str, count: int, timeout: float = TIMEOUT) -> list[Delivery]:
        return self._call("next", queue, count, timeout)  # type: ignore[no-any-return]

    def rest(self) -> list[Delivery]:
        return self._call("rest")  # type: ignore[no-any-return]

    def ack(self, deliveries: Sequence[Delivery]) -> None:
        self._call("ack", list(deliveries))

    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        self._call("give_back", list(deliveries))

    def note(self, delivery: Delivery, headers: Headers) -> bool:
        return self._call("note", delivery, headers)  # type: ignore[no-any-return]

    def reschedule(self, delivery: Delivery, headers: Headers, delay: float) -> bool:
        return self._call("reschedule", delivery, headers, delay)  # type: ignore[no-any-return]

    def bury(self, delivery: Delivery, headers: Headers) -> bool:
        return self._call("bury", delivery, headers)  # type: ignore[no-any-return]

    def wait_paused(self, queue: str, times: int = 1) -> None:
        self._call("wait_paused", queue, times)

    def wait_resumed(self, queue: str, times: int = 1) -> None:
        self._call("wait_resumed", queue, times)

    def crash(self) -> None:
        """Kills the process with SIGKILL."""
        self._process.kill()
        self._process.join()
        self._pipe.close()

    def freeze(self) -> None:
        """Suspends the process with SIGSTOP. Its connections stay open."""
        assert self._process.pid is not None
        freeze(self._process.pid, self._url)

    def thaw(self) -> None:
        """Resumes the process after ``freeze``."""
        assert self._process.pid is not None
        os.kill(self._process.pid, signal.SIGCONT)

    def close(self) -> None:
        try:
            if self._process.is_alive():
                self._call("close")
                self._pipe.close()
                self._process.join(TIMEOUT)
        finally:
            self._process.kill()  # Otherwise Python would wait for it at exit.

    def _call(self, method: str, *arguments: object) -> Any:
        self._pipe.send((method, arguments))
        assert self._pipe.poll(TIMEOUT * 2), f"the child process does not answer {method}"
        failure, result = self._pipe.recv()
        if failure:
            raise AssertionError(f"in the child process: {failure}")
        return result


def serve(url: str, pipe: Connection) -> None:
    """Runs the parent's calls in the child, until the parent calls ``close`` or exits."""
    broker: Broker = connect(url)
    consumer = Consumer(broker, name=f"conformance-{os.getpid()}")
    deliveries: list[Delivery] = []

    def from_parent(value: Any) -> Any:
        if isinstance(value, list):
            return [from_parent(item) for item in value]
        return deliveries[value.tag] if isinstance(value, Delivery) else value

    def to_parent(value: Any) -> Any:
        if isinstance(value, list) and value and isinstance(value[0], Delivery):
            deliveries.extend(value)
            start = len(deliveries) - len(value)
            return [
                Delivery(delivery.queue, delivery.message, delivery.returns, start + index)
                for index, delivery in enumerate(value)
            ]
        return value

    method = ""
    while method != "close":
        try:
            method, arguments = pipe.recv()
        except EOFError:
            os._exit(1)
        try:
            if method == "publish":
                broker.publish(*arguments)
                result: Any = None
            elif method == "peek":
                result = broker.peek(*arguments)
            else:
                result = to_parent(getattr(consumer, method)(*from_parent(list(arguments))))
            pipe.send((None, result))
        except (Exception, pickle.PicklingError) as error:  # noqa: BLE001 - it is raised again in the parent
            pipe.send((f"{type(error).__name__}: {error}", None))
    broker.close()
