"""A way to RabbitMQ on which deliveries can be lost."""

import contextlib
import socket
import struct
import threading

METHOD = 1
BASIC_DELIVER = struct.pack(">HH", 60, 60)
CHANNEL_OPEN_OK = struct.pack(">HH", 20, 11)


class Swallower:
    """Forwards connections from a free port of 127.0.0.1 to ``target`` there. While ``swallowing``, what the broker
    delivers goes nowhere; all else passes, so that everything looks well. ``until_anew``: until a channel is opened
    after that, which is a new subscription's."""

    def __init__(self, target: int) -> None:
        self.swallowing = False
        self.until_anew = False
        self._target = target
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listening.getsockname()[1]
        self._sockets: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def through(self, url: str) -> str:
        """The target's URL, with this port instead of its own."""
        return url.replace(f":{self._target}", f":{self.port}")

    def close(self) -> None:
        """Ends it, and all that goes through it."""
        for each in [self._listening, *self._sockets]:
            with contextlib.suppress(OSError):  # not connected any more
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self) -> None:
        while True:
            try:
                near = self._listening.accept()[0]
            except OSError:  # closed
                return
            try:
                far = socket.create_connection(("127.0.0.1", self._target))
            except OSError:  # the broker is down
                near.close()
                continue
            self._sockets += [near, far]
            threading.Thread(target=self._forward, args=(near, far), daemon=True).start()
            threading.Thread(target=self._filter, args=(far, near), daemon=True).start()

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        try:
            while data := source.recv(65536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            return

    def _filter(self, source: socket.socket, sink: socket.socket) -> None:
        """What comes from the broker, frame by frame."""
        swallowed: set[int] = set()  # channels whose content goes nowhere
        had_some = False
        stream = source.makefile("rb")
        try:
            while len(head := stream.read(7)) == 7:
                kind, channel, size = struct.unpack(">BHI", head)
                rest = stream.read(size + 1)
                if kind == METHOD:
                    swallowed.discard(channel)
                    if self.swallowing and rest[:4] == BASIC_DELIVER:
                        swallowed.add(channel)
                        had_some = True
                    elif self.until_anew and had_some and rest[:4] == CHANNEL_OPEN_OK:
                        self.swallowing = False
                if channel not in swallowed:
                    sink.sendall(head + rest)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            return
