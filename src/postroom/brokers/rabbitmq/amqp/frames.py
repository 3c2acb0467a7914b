"""Sends AMQP frames from any thread, and decodes incoming frames into deliveries, confirms and other methods.

Deliveries and confirms are parsed by fixed offsets, because pika creates a dozen objects for each. pika decodes all
other methods. The format is in section 4.2 of the specification.
"""

import asyncio
import socket
import ssl
import struct
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, Final, NoReturn

from msgspec import Struct
from pika import frame
from pika.exceptions import AMQPError

from postroom.base.system.threads import new_lock

from .tables import short_text

Delivered = tuple[int, bytes, bytes, bytes, int, bytes]
"""A delivered message: its delivery tag, its encoded properties, its body, its routing key, 1 if it is redelivered,
and the tag of its consumer."""

METHOD, HEADER, BODY, HEARTBEAT = 1, 2, 3, 8
END: Final = 0xCE
BASIC: Final = 60
PUBLISH, DELIVER, RETURN = 60 << 16 | 40, 60 << 16 | 60, 60 << 16 | 50
ACK, NACK = 60 << 16 | 80, 60 << 16 | 120

FRAME: Final = struct.Struct(">BHI")  # type, channel, size of the content
_METHOD = struct.Struct(">BHII")  # a frame, then the method
_DELIVER = struct.Struct(">BHIIB")  # the same, then the length of the consumer's tag
_HEADER = struct.Struct(">BHIHHQ")  # a frame, then the class, an unused number and the size of the body
_SETTLE = struct.Struct(">BHIIQBB")  # a whole basic.ack or basic.nack
_BODY = struct.Struct(">BBHI")  # the end of the frame before it, then a frame
_TAG = struct.Struct(">Q")
_END = bytes((END,))
_OVERHEAD = FRAME.size + 1  # a frame without its content: the header and the end mark
PROPERTIES_OVERHEAD: Final = _HEADER.size + 1
_MIN_DELIVER_SIZE = 4 + 1 + 8 + 1 + 1 + 1  # method; lengths of three texts; tag; redelivered
_MIN_HEADER_SIZE = 2 + 2 + 8 + 2  # class, unused, size of the body, flags
MAX_FRAME_SIZE: Final = 131_072  # requested at login; the broker can only lower it

# From 128 KiB on, malloc maps new memory for each read. A TLS record is smaller, so nothing stays behind in OpenSSL,
# where the loop would not see it.
_READ_SIZE: Final = 1 << 16
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


def publish(channel: int, exchange: str, key: str, *, mandatory: bool = True) -> bytes:
    """Encodes a ``basic.publish``. ``add_content`` must follow."""
    arguments = b"".join((b"\0\0", short_text(exchange), short_text(key), bytes((mandatory,))))
    return b"".join((_METHOD.pack(METHOD, channel, 4 + len(arguments), PUBLISH), arguments, _END))


def add_content(pieces: list[bytes], channel: int, properties: bytes, body: bytes, room: int) -> None:
    """Appends a message's frames to ``pieces``: its properties, then its body in parts of at most ``room`` bytes."""
    size = len(body)
    pieces.append(_HEADER.pack(HEADER, channel, 12 + len(properties), BASIC, 0, size))
    pieces.append(properties)
    if 0 < size <= room:
        pieces += (_BODY.pack(END, BODY, channel, size), body, _END)
        return
    for start in range(0, size, room):
        part = body[start : start + room]
        pieces += (_BODY.pack(END, BODY, channel, len(part)), part)
    pieces.append(_END)


def ack(channel: int, tag: int, multiple: bool = False) -> bytes:
    return _SETTLE.pack(METHOD, channel, 13, ACK, tag, multiple, END)


def requeue(channel: int, tag: int) -> bytes:
    """Encodes a ``basic.nack`` that requeues one message."""
    return _SETTLE.pack(METHOD, channel, 13, NACK, tag, 2, END)


class SocketTransport:
    """A connected socket, plain or with TLS. ``lost`` is called on the loop, with the reason, when the peer
    disconnects or does not speak AMQP.

    Unlike asyncio's transports, it guards sending with a lock, so other threads can send without waking the loop.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, sock: socket.socket, decoder: Decoder, lost: Callable[[str], None]
    ) -> None:
        self._loop = loop
        self._sock = sock
        self._decoder = decoder
        self._lost = lost
        self.heard = False  # something has arrived; the connection's heartbeat resets it
        # Held to send, and to close: a closed descriptor may belong to another file a moment later.
        self._lock = new_lock()
        # OpenSSL cannot read and write at the same time.
        self._reading = self._lock if isinstance(sock, ssl.SSLSocket) else new_lock()
        self._unsent = bytearray()
        self._deferred: list[bytes] = []
        self._closed = False
        loop.add_reader(sock, self._read)

    def write(self, frames: list[bytes]) -> bool:
        """Sends as much as the socket takes now; the loop sends the rest. Never blocks, and any thread may call it.

        Returns False if the connection is dead and not one byte was sent.
        """
        data = b"".join(frames)
        with self._lock:
            if self._closed:
                return False
            if self._deferred:
                data, self._deferred = b"".join([*self._deferred, data]), []
            if not self._unsent:
                try:
                    sent = self._send(data)
                except OSError:
                    return False
                if sent == len(data):
                    return True
                data = data[sent:]
                self._loop.call_soon_threadsafe(self._watch)
            self._unsent += data
            return True

    def write_soon(self, frame: bytes) -> None:
        """Sends a frame in the loop's next iteration, or ahead of the next ``write`` if that is earlier. So the
        requests of many channels share one system call. Call it on the loop."""
        with self._lock:
            if not self._deferred:
                self._loop.call_soon(self.write, [])
            self._deferred.append(frame)

    def _send(self, data: bytes | bytearray) -> int:
        """Sends as much as the socket takes without blocking, and returns the number of bytes sent. Raises OSError if
        the connection is dead and nothing was sent."""
        sent = 0
        with memoryview(data) as view:
            while sent < len(view):
                try:
                    sent += self._sock.send(view[sent:])
                except _WOULD_BLOCK:
                    break
                except OSError:
                    if sent == 0:
                        raise
                    break  # the loop will get the same error
        return sent

    def _watch(self) -> None:
        if not self._closed:
            self._loop.add_writer(self._sock, self._send_rest)

    def _send_rest(self) -> None:
        with self._lock:
            try:
                del self._unsent[: self._send(self._unsent)]
            except OSError as error:
                reason = _describe(error)
            else:
                if not self._unsent:
                    self._loop.remove_writer(self._sock)
                return
        self._lost(reason)

    def _read(self) -> None:
        try:
            with self._reading:
                data = self._sock.recv(_READ_SIZE)
        except _WOULD_BLOCK:
            return
        except OSError as error:
            self._lost(_describe(error))
            return
        if not data:
            self._lost("the other side closed the connection")
            return
        self.heard = True
        try:
            self._decoder.feed(data)
        except MalformedFrame as error:
            self._lost(str(error))

    def close(self) -> None:
        """Closes the socket and drops unsent data. Call it on the loop."""
        with self._lock:
            if not self._closed:
                self._closed = True
                self._loop.remove_reader(self._sock)
                self._loop.remove_writer(self._sock)
                self._sock.close()


def _describe(error: OSError) -> str:
    return error.strerror or str(error) or type(error).__name__


class MalformedFrame(Exception):
    """The received data is not AMQP 0-9-1."""


class PartialMessage(Struct, eq=False):
    """A message that has not arrived completely. ``returned`` is the ``basic.return`` that it came with, or None."""

    tag: int
    key: bytes
    redelivered: int
    consumer: bytes
    returned: Any = None
    pieces: list[bytes] = []
    properties: bytes | None = None  # until its header is here
    missing: int = 0  # bytes of its body


def ignore(*_: object) -> None:
    """Does nothing. This is the default for callbacks."""


class ChannelReceiver:
    """The callbacks of a channel. ``on_messages`` receives deliveries, oldest first. ``on_confirm`` receives a
    publisher confirm: its delivery tag, its ``multiple`` flag, and true for an ack or false for a nack."""

    def __init__(self) -> None:
        self.on_messages: Callable[[list[Delivered]], None] = ignore
        self.on_confirm: Callable[[int, bool, bool], None] = ignore


class Decoder:
    """Splits incoming bytes into frames, and passes deliveries and confirms to ``receivers``, by channel number.
    ``on_method`` gets all other methods: the channel number, pika's object, and a returned message's properties."""

    def __init__(
        self, receivers: Mapping[int, ChannelReceiver], on_method: Callable[[int, Any, bytes], None]
    ) -> None:
        self._receivers = receivers
        self._on_method = on_method
        self._messages: defaultdict[int, list[Delivered]] = defaultdict(list)  # for the next callbacks, by channel
        self._contents: dict[int, PartialMessage] = {}
        self._rest = bytearray()  # an incomplete frame
        self._needed = 0  # how long _rest must be before it is parsed again

    def feed(self, data: bytes) -> None:
        """Decodes bytes read from the socket, calls the callbacks, and keeps an incomplete frame for the next call.
        Raises MalformedFrame, after which the connection must be closed."""
        if self._rest:
            self._rest += data
            if len(self._rest) < self._needed:
                return
            data = bytes(self._rest)
            self._rest.clear()
        start = 0
        while start < len(data):
            start = self._fast_path(data, start)
            size = self._frame(data, start)
            if not size:
                break
            start += size
        self._dispatch()
        if start < len(data):
            self._rest += data[start:]

    def _fast_path(self, data: bytes, start: int) -> int:
        """Decodes consecutive complete confirms and three-frame deliveries. Returns the offset after them."""
        size, messages = len(data), self._messages
        while start + _SETTLE.size <= size:
            kind, channel, length, method, name = _DELIVER.unpack_from(data, start)
            if kind != METHOD:
                break
            if method != DELIVER:
                _, _, _, _, tag, bits, mark = _SETTLE.unpack_from(data, start)
                if method not in (ACK, NACK) or length != 13 or mark != END:
                    break
                if messages:  # earlier deliveries are dispatched first
                    self._dispatch()
                    messages = self._messages
                if channel in self._receivers:
                    self._receivers[channel].on_confirm(tag, bits & 1 == 1, method == ACK)
                start += _SETTLE.size
                continue
            header = start + length + _OVERHEAD
            if header + _HEADER.size > size:
                break
            h_kind, h_channel, h_length, h_class, _, body_size = _HEADER.unpack_from(data, header)
            body = header + h_length + _OVERHEAD
            end = body + body_size + _OVERHEAD
            if not body_size or end > size:
                break
            b_kind, b_channel, b_length = FRAME.unpack_from(data, body)
            if (
                (h_kind, h_class, b_kind, b_length) != (HEADER, BASIC, BODY, body_size)
                or not h_channel == b_channel == channel
                or not data[header - 1] == data[body - 1] == data[end - 1] == END
                or length < _MIN_DELIVER_SIZE + name
                or h_length < _MIN_HEADER_SIZE
            ):
                break
            arguments = start + _DELIVER.size + name  # after the consumer's tag
            (tag,) = _TAG.unpack_from(data, arguments)
            exchange = arguments + 9
            key = data[exchange + data[exchange] + 2 : header - 1]
            properties = data[header + 19 : body - 1]
            content = data[body + 7 : end - 1]
            consumer = data[arguments - name : arguments]
            messages[channel].append((tag, properties, content, key, data[exchange - 1] & 1, consumer))
            start = end
        return start

    def _frame(self, data: bytes, start: int) -> int:
        """Decodes one frame of any type. Returns its size, or 0 if it is incomplete."""
        if start + FRAME.size > len(data):
            self._needed = FRAME.size
            return 0
        kind, channel, length = FRAME.unpack_from(data, start)
        size: int = length + _OVERHEAD
        if kind not in (METHOD, HEADER, BODY, HEARTBEAT) or size > MAX_FRAME_SIZE:
            self._malformed("it does not speak AMQP 0-9-1")
        if start + size > len(data):
            self._needed = size
            return 0
        taken = data[start : start + size]
        if taken[-1] != END:
            self._malformed("a frame does not end where it should")
        if kind == METHOD:
            self._method(channel, taken)
        elif kind != HEARTBEAT:
            self._content(channel, kind, taken)
        return size

    def _method(self, channel: int, taken: bytes) -> None:
        if len(taken) < _METHOD.size + 1:
            self._malformed("a method is cut short")
        method = _METHOD.unpack_from(taken)[3]
        if method == DELIVER:
            name = taken[11]
            if len(taken) - _OVERHEAD < _MIN_DELIVER_SIZE + name:
                self._malformed("a basic.deliver is cut short")
            (tag,) = _TAG.unpack_from(taken, _DELIVER.size + name)
            exchange = _DELIVER.size + name + 9
            key = taken[exchange + taken[exchange] + 2 : -1]
            consumer = taken[_DELIVER.size : _DELIVER.size + name]
            self._contents[channel] = PartialMessage(tag, key, taken[exchange - 1] & 1, consumer)
            return
        self._dispatch()  # first: the method may close the channel of these messages
        try:
            _, value = frame.decode_frame(taken)
        except (AMQPError, ValueError, LookupError, struct.error) as error:
            raise MalformedFrame(f"a method cannot be read ({error!r})") from error
        decoded = value.method  # type: ignore[union-attr]
        if method == RETURN:
            self._contents[channel] = PartialMessage(0, b"", 0, b"", decoded)
        else:
            self._on_method(channel, decoded, b"")

    def _content(self, channel: int, kind: int, taken: bytes) -> None:
        """Adds a header or body frame to the channel's incomplete message. Once the message is complete, queues it
        for dispatch, or passes it to ``on_method`` if it was returned. Raises Malformed."""
        content = self._contents.get(channel)
        if content is None:
            self._malformed("a content frame that belongs to no message")
        if kind == HEADER:
            if len(taken) - _OVERHEAD < _MIN_HEADER_SIZE:
                self._malformed("a content header is cut short")
            _, _, _, of_class, _, content.missing = _HEADER.unpack_from(taken)
            if of_class != BASIC or content.properties is not None:
                self._malformed("a content header that belongs to no message")
            content.properties = taken[19:-1]
        elif content.properties is None:
            self._malformed("a body came before its header")
        else:
            content.pieces.append(taken[7:-1])
            content.missing -= len(taken) - _OVERHEAD
            if content.missing < 0:
                self._malformed("a body is longer than its header says")
        if content.missing:
            return
        del self._contents[channel]
        if content.returned is None:
            body = b"".join(content.pieces)
            delivered = (content.tag, content.properties, body, content.key, content.redelivered, content.consumer)
            self._messages[channel].append(delivered)
        else:
            self._on_method(channel, content.returned, content.properties)

    def _dispatch(self) -> None:
        if self._messages:
            arrived, self._messages = self._messages, defaultdict(list)
            for channel, messages in arrived.items():
                if channel in self._receivers:
                    self._receivers[channel].on_messages(messages)

    def _malformed(self, why: str) -> NoReturn:
        self._dispatch()
        raise MalformedFrame(why)
