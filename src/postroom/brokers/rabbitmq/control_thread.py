"""Runs administrative operations on connections that stay open for a while, so that polling needs no new login."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Final

from postroom.base.system.threads import gate, on_new_loop
from postroom.errors import BrokerError

from .amqp.connection import AMQPConnection
from .connecting import ConnectionFactory, NodeCheck
from .io_thread import IOThread

IDLE_TIMEOUT: Final = 30.0
"""Seconds after which an unused connection is closed."""
CLEANUP_TIMEOUT: Final = 60.0
"""Seconds for which an interrupted operation may put back the events that it holds."""


class ControlConnections:
    """Lends connections to the tasks of one event loop. Each operation has its own, because locks belong to a
    connection."""

    def __init__(self, loop: asyncio.AbstractEventLoop, connect: ConnectionFactory) -> None:
        self.loop = loop
        self._connect = connect
        self._idle: dict[AMQPConnection, float] = {}  # since when, the most recently used last

    @asynccontextmanager
    async def connection(self, check_node: NodeCheck | None = None) -> AsyncIterator[AMQPConnection]:
        """Yields a connection to a node that passes ``check_node``. Raises BrokerError."""
        connection = await self._take_idle(check_node) or await self._connect("control", check_node)
        try:
            yield connection
        except BrokerError:
            connection.readable_streams.clear()  # A replica may have moved.
            raise
        finally:
            try:
                await connection.reset()
            except BrokerError:
                await connection.close()
            else:
                self._idle[connection] = self.loop.time()

    async def _take_idle(self, check_node: NodeCheck | None) -> AMQPConnection | None:
        while self._idle:
            connection, _ = self._idle.popitem()
            if connection.blocked:
                connection.abort("RabbitMQ has an alarm")
            with suppress(BrokerError):
                await connection.put_back(await connection.channel())  # The broker may have gone away unnoticed.
                if check_node is not None:
                    await check_node(connection)
                return connection
            await connection.close()
        return None

    async def run(self) -> None:
        """Closes the connections that have been idle for too long, until it is cancelled."""
        while True:
            await asyncio.sleep(IDLE_TIMEOUT / 3)
            await self.close(idle_for=IDLE_TIMEOUT)

    async def close(self, idle_for: float = 0.0) -> None:
        expired = [connection for connection, since in self._idle.items() if self.loop.time() - since >= idle_for]
        for connection in expired:
            del self._idle[connection]
        await asyncio.gather(*(connection.close() for connection in expired))


_pool: ContextVar[ControlConnections] = ContextVar("postroom_control_pool")


class ControlThread:
    """Runs coroutines on the loop of a ``ControlConnections``, for any thread. It starts on demand, and again in a
    forked child."""

    def __init__(self, connect: ConnectionFactory) -> None:
        self._connect = connect
        self._threads: dict[int, IOThread[ControlConnections]] = {}  # by process id

    def connection(self, check_node: NodeCheck | None = None) -> AbstractAsyncContextManager[AMQPConnection]:
        """Lends a connection to the work that ``run`` runs."""
        return _pool.get().connection(check_node)

    def _running_pool(self) -> ControlConnections:
        thread = self._threads.get(os.getpid())
        if thread is None or not thread.alive:
            new_thread = IOThread("postroom-control", lambda loop: ControlConnections(loop, self._connect))
            if thread is not None:
                self._threads.pop(os.getpid(), None)
            thread = self._threads.setdefault(os.getpid(), new_thread)
            if thread is not new_thread:  # Another thread was faster.
                new_thread.stop()
        return thread.service

    def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Returns the result of ``work``, which must have a deadline of its own. If the caller is interrupted, as by
        Ctrl-C, ``work`` is cancelled and may clean up first."""
        try:
            pool = self._running_pool()
        except RuntimeError:  # Python starts no thread at the end of a program.
            return on_new_loop(lambda: self._run_once(work), "postroom-control")
        if asyncio._get_running_loop() is pool.loop:  # a callback of another operation cannot wait for its own thread
            return on_new_loop(lambda: self._run_once(work), "postroom-control")
        outcome: Future[T] = Future()
        ended = gate()

        async def run_work() -> None:
            _pool.set(pool)
            try:
                outcome.set_result(await work())
            except asyncio.CancelledError:
                outcome.set_exception(BrokerError("the connection to RabbitMQ was closed by this program"))
            except BaseException as error:  # noqa: BLE001 - raised where it is waited for
                outcome.set_exception(error)
            ended.open()

        running = asyncio.run_coroutine_threadsafe(run_work(), pool.loop)
        try:
            while not ended.wait(1.0):
                if pool.loop.is_closed() and not outcome.done():
                    raise BrokerError("the connection to RabbitMQ was closed by this program")
        except KeyboardInterrupt:
            running.cancel()
            ended.wait(CLEANUP_TIMEOUT)
            raise
        except BaseException:
            running.cancel()
            raise
        return outcome.result()

    async def _run_once[T](self, work: Callable[[], Awaitable[T]]) -> T:
        pool = ControlConnections(asyncio.get_running_loop(), self._connect)
        _pool.set(pool)
        try:
            return await work()
        finally:
            await pool.close()

    def close(self) -> None:
        if (thread := self._threads.pop(os.getpid(), None)) is not None:
            thread.stop()
