"""A proxy for RabbitMQ that can drop deliveries."""

import contextlib
import socket
import struct
import threading

FRAME_HEADER = struct.Struct(">BHI")
METHOD = 1
BASIC_DELIVER = struct.pack(">HH", 60, 60)
CHANNEL_OPEN_OK = struct.pack(">HH", 20, 11)


class Swallower:
    """Forwards connections from a free loopback port to the port ``target``.

    While ``swallowing`` is true, it drops deliveries but forwards all other frames, so the connection looks healthy.
    With ``until_resubscribed``, it stops when a client that has lost a delivery opens a new channel."""

    def __init__(self, target: int) -> None:
        self.swallowing = False
        self.until_resubscribed = False
        self._target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._sockets: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def through(self, url: str) -> str:
        """Returns the target's URL with the port of this proxy."""
        return url.replace(f":{self._target}", f":{self.port}")

    def close(self) -> None:
        """Stops listening, and closes all connections."""
        for connection in [self._listener, *self._sockets]:
            with contextlib.suppress(OSError):  # not connected any more
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()

    def _accept(self) -> None:
        while True:
            try:
                client = self._listener.accept()[0]
            except OSError:  # closed
                return
            try:
                upstream = socket.create_connection(("127.0.0.1", self._target))
            except OSError:  # the broker is down
                client.close()
                continue
            self._sockets += [client, upstream]
            threading.Thread(target=self._forward, args=(client, upstream), daemon=True).start()
            threading.Thread(target=self._filter, args=(upstream, client), daemon=True).start()

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        try:
            while data := source.recv(65536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            return

    def _filter(self, source: socket.socket, sink: socket.socket) -> None:
        """Forwards the broker's frames, except for those of dropped deliveries."""
        muted_channels: set[int] = set()  # channels whose current delivery is dropped
        has_dropped = False
        stream = source.makefile("rb")
        try:
            while len(header := stream.read(FRAME_HEADER.size)) == FRAME_HEADER.size:
                kind, channel, size = FRAME_HEADER.unpack(header)
                payload = stream.read(size + 1)  # includes the byte that ends the frame
                if kind == METHOD:
                    muted_channels.discard(channel)
                    if self.swallowing and payload[:4] == BASIC_DELIVER:
                        muted_channels.add(channel)
                        has_dropped = True
                    elif self.until_resubscribed and has_dropped and payload[:4] == CHANNEL_OPEN_OK:
                        self.swallowing = False
                if channel not in muted_channels:
                    sink.sendall(header + payload)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            return
