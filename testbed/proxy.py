"""A TCP proxy that simulates a bad network: it cuts, blocks, delays or splits connections."""

import asyncio
import contextlib
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Coroutine
from typing import Any


class Direction:
    """The faults of one direction of traffic, which apply to all connections.

    Each chunk is delayed by ``latency`` seconds. While ``held`` is true, nothing is forwarded, but connections stay
    open. The connection is reset after ``cut_after`` more bytes, even within a frame. ``tap`` is called with each
    chunk that arrives."""

    def __init__(self) -> None:
        self.latency = 0.0
        self.held = False
        self.cut_after: int | None = None
        self.tap: Callable[[bytes], None] | None = None


class Proxy:
    """Forwards connections from a free loopback port to the port ``target``.

    ``up`` controls the traffic to the target, and ``down`` the traffic back. Any thread may change them at any time.
    With ``tls``, the proxy terminates TLS, and connects to the target without it."""

    def __init__(self, target: int, tls: ssl.SSLContext | None = None) -> None:
        self.up, self.down = Direction(), Direction()
        self._target: int | None = target
        self._pairs: set[_Pair] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="proxy", daemon=True)
        self._thread.start()
        self._server: asyncio.Server = self._wait(asyncio.start_server(self._accept, "127.0.0.1", 0, ssl=tls))
        self.port: int = self._server.sockets[0].getsockname()[1]

    def through(self, url: str) -> str:
        """Returns the target's URL with the port of this proxy."""
        return url.replace(f":{self._target}", f":{self.port}")

    def cut(self) -> None:
        """Resets all connections. New ones are accepted at once."""
        self._wait(self._reset(list(self._pairs)))

    def redirect(self, target: int | None) -> None:
        """Resets all connections. New ones lead to this port, or are refused if it is None."""
        self._target = target
        self.cut()

    def hold(self) -> None:
        """Stops forwarding in both directions. Connections stay open, and new ones are accepted."""
        self.up.held = self.down.held = True

    def heal(self) -> None:
        """Clears the faults of both directions, and resets the open connections, whose peers may be gone."""
        self.up, self.down = Direction(), Direction()
        self.cut()

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._pairs)

    def close(self) -> None:
        """Resets all connections and stops listening."""
        self._loop.call_soon_threadsafe(self._server.close)
        self.redirect(None)
        self._wait(self._finish())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _wait(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(10)

    async def _reset(self, pairs: list[_Pair]) -> None:
        for pair in pairs:
            pair.reset()
        await asyncio.gather(*(pair.ended for pair in pairs), return_exceptions=True)

    async def _finish(self) -> None:
        """Waits up to a second for the connections that are still being accepted."""
        if other_tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(other_tasks, timeout=1)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        target, upstream = self._target, None
        if target is not None:
            with contextlib.suppress(OSError):
                upstream = await asyncio.open_connection("127.0.0.1", target)
        if upstream is None or target != self._target:  # or redirected meanwhile
            _reset(writer)
            if upstream is not None:
                _reset(upstream[1])
            return
        pair = _Pair((reader, writer), upstream)
        self._pairs.add(pair)
        pair.start(self.up, self.down)
        pair.ended.add_done_callback(lambda future: future.cancelled() or future.exception())
        pair.ended.add_done_callback(lambda _: self._pairs.discard(pair))


Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class _Pair:
    """The two sockets of a proxied connection, and the tasks that forward between them."""

    def __init__(self, client: Streams, upstream: Streams) -> None:
        self._client = client
        self._upstream = upstream

    def start(self, up: Direction, down: Direction) -> None:
        self.ended = asyncio.gather(
            _forward(self._client[0], self._upstream[1], up, self.reset),
            _forward(self._upstream[0], self._client[1], down, self.reset),
            return_exceptions=True,
        )

    def reset(self) -> None:
        for _, writer in (self._client, self._upstream):
            _reset(writer)
        self.ended.cancel()


def _reset(writer: asyncio.StreamWriter) -> None:
    """Closes with RST instead of FIN."""
    with contextlib.suppress(OSError):  # The peer may have closed it already.
        raw_socket = writer.get_extra_info("socket")  # A closed TLS transport has no socket.
        if raw_socket is not None:
            raw_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


async def _forward(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction, reset: Callable[[], None]
) -> None:
    loop = asyncio.get_running_loop()
    chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(256)

    async def read() -> None:
        try:
            while data := await reader.read(65536):
                if tap := direction.tap:
                    tap(data)
                await chunks.put((loop.time() + direction.latency, data))
        except OSError:  # Pass a peer's reset on to the other peer.
            reset()
        await chunks.put((loop.time() + direction.latency, b""))

    read_task = asyncio.ensure_future(read())
    try:
        while True:
            due_at, data = await chunks.get()
            await asyncio.sleep(due_at - loop.time())
            while direction.held:
                await asyncio.sleep(0.01)
            if not data:
                break
            if direction.cut_after is not None:
                data = data[: direction.cut_after]
                direction.cut_after -= len(data)
            writer.write(data)
            await writer.drain()
            if direction.cut_after == 0:
                direction.cut_after = None
                reset()
                return
        if writer.can_write_eof():
            writer.write_eof()
        else:  # TLS does not support half-closed connections.
            writer.close()
    except OSError:  # Pass a peer's reset on to the other peer.
        reset()
    finally:
        read_task.cancel()
