"""The server's side of a connection: it splits the bytes into frames, and passes methods to their channels."""

import struct
from functools import partial
from typing import Any

from msgspec import Struct
from pika import frame, spec

from testbed.simulator.sockets import Socket

from .channel import Channel
from .message import Message, split_properties
from .server import Server
from .timers import Delay

VERSION = "3.10.8"
NETWORK_LATENCY = (0.0001, 0.0005)
"""The range of seconds in which data reaches the server."""
FRAME = struct.Struct(">BHI")  # type, channel, size of the payload
CONTENT_HEADER = struct.Struct(">HHQ")  # class, unused, size of the body
FRAME_END = bytes([spec.FRAME_END])
MAX_PAYLOAD = spec.FRAME_MAX_SIZE - FRAME.size - len(FRAME_END)
GREETING = frame.ProtocolHeader().marshal()


class Publish(Struct):
    """A ``basic.publish`` whose content has not arrived completely."""

    method: Any
    properties: bytes = b""
    size: int = 0
    body: bytes = b""


class Connection:
    """Serves the client at the other end of ``sock``. It accepts every login."""

    def __init__(self, server: Server, sock: Socket) -> None:
        self.server = server
        self._sock = sock
        self._network = Delay(server.timers, NETWORK_LATENCY)
        self._is_open = True
        self._unread = bytearray()
        self._channels: dict[int, Channel] = {}
        self._publishes: dict[int, Publish] = {}  # by channel
        sock.end.watcher = self._on_readable

    def send(self, channel: int, method: Any, properties: bytes | None = None, body: bytes = b"") -> None:
        frames = [frame.Method(channel, method).marshal()]
        if properties is not None:
            header = CONTENT_HEADER.pack(spec.Basic.INDEX, 0, len(body)) + properties
            frames.append(_frame(spec.FRAME_HEADER, channel, header))
        for start in range(0, len(body), MAX_PAYLOAD):
            frames.append(_frame(spec.FRAME_BODY, channel, body[start : start + MAX_PAYLOAD]))
        self._write(b"".join(frames))

    def cut(self) -> None:
        self._end()
        self._sock.close()

    def _write(self, data: bytes) -> None:
        if self._sock.end.peer.holders:
            self._sock.send(data)

    def _on_readable(self) -> None:
        end = self._sock.end
        while end.inbox:
            data, _ = end.inbox.popleft()
            self._network.call(partial(self._receive, data))
        if not end.peer.holders:
            self._network.call(self._end)

    def _receive(self, data: bytes) -> None:
        if data == GREETING:
            self.send(0, spec.Connection.Start(server_properties={"product": "RabbitMQ", "version": VERSION}))
            return
        self._unread += data
        while self._is_open and len(self._unread) >= FRAME.size:
            kind, channel, size = FRAME.unpack_from(self._unread)
            frame_size = FRAME.size + size + len(FRAME_END)
            if len(self._unread) < frame_size:
                return
            encoded = bytes(self._unread[:frame_size])
            del self._unread[:frame_size]
            if kind == spec.FRAME_HEARTBEAT:
                self._write(encoded)  # The client sends as many as it expects.
            elif kind == spec.FRAME_METHOD:
                self._on_method(channel, frame.decode_frame(encoded)[1].method)
            else:
                self._on_content(channel, kind, encoded[FRAME.size : -len(FRAME_END)])

    def _on_method(self, channel: int, method: Any) -> None:
        match method:
            case spec.Connection.StartOk():
                self.send(0, spec.Connection.Tune(channel_max=2047, frame_max=spec.FRAME_MAX_SIZE, heartbeat=60))
            case spec.Connection.TuneOk():
                pass
            case spec.Connection.Open():
                self.send(0, spec.Connection.OpenOk())
            case spec.Connection.Close():
                self._end()
                self.send(0, spec.Connection.CloseOk())
            case spec.Channel.Open():
                self._channels[channel] = Channel(self.server, self, partial(self.send, channel))
                self._channels[channel].receive(method)
            case spec.Basic.Publish():
                self._publishes[channel] = Publish(method)
            case _:
                self._channels[channel].receive(method)

    def _on_content(self, channel: int, kind: int, payload: bytes) -> None:
        publish = self._publishes[channel]
        if kind == spec.FRAME_HEADER:
            _, _, publish.size = CONTENT_HEADER.unpack_from(payload)
            publish.properties = payload[CONTENT_HEADER.size :]
        else:
            publish.body += payload
        if len(publish.body) == publish.size:
            method = self._publishes.pop(channel).method
            message = Message(method.exchange, method.routing_key, split_properties(publish.properties), publish.body)
            self._channels[channel].receive(method, message)

    def _end(self) -> None:
        self._is_open = False
        for channel in self._channels.values():
            channel.end()
        for queue in list(self.server.queues.values()):
            if queue.owner is self:
                self.server.delete_queue(queue)


def _frame(kind: int, channel: int, payload: bytes) -> bytes:
    return FRAME.pack(kind, channel, len(payload)) + payload + FRAME_END
