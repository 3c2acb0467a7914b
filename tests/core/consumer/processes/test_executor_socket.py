"""Messages reach an executor whole and in order, also if they do not fit into its socket."""

import asyncio

from postroom.core.consumer.processes.executor_socket import SEND_BUFFER_SIZE, ExecutorSocket
from postroom.core.executor.protocol import READ_AT_ONCE, Down, Frames, LogFailure
from testbed.waiting import TIMEOUT


def test_messages_that_wait_for_room_arrive_in_order():
    sizes = [1, 4 * SEND_BUFFER_SIZE, 2, SEND_BUFFER_SIZE, 3]
    messages = [LogFailure(level, "x" * size, "", {}) for level, size in enumerate(sizes)]

    async def exchange() -> None:
        loop = asyncio.get_running_loop()
        socket = ExecutorSocket(loop, on_readable=lambda: None)
        socket.child_end.setblocking(False)
        frames = Frames(Down)
        try:
            for _ in range(2):  # The socket must also work once it has room again.
                socket.buffer(messages[0])
                for message in messages[1:]:
                    socket.send(message)
                received = []
                while len(received) < len(messages):
                    received += frames.feed(await loop.sock_recv(socket.child_end, READ_AT_ONCE))
                assert received == messages
        finally:
            socket.close()

    asyncio.run(asyncio.wait_for(exchange(), TIMEOUT))
