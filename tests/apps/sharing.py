"""Jobs that are interrupted while they use something that other jobs need too."""

import logging
import socket
import threading
import time

import httpx
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import RequestReceived

from postroom import AsyncRun, Queue, assign_queue, flow

from .acts import note


class SlowToLock(logging.Handler):
    """Holds its lock without a ``try``, so that an interruption would leave it locked."""

    def handle(self, record: logging.LogRecord) -> bool:
        self.acquire()
        time.sleep(0.03)
        self.release()
        return True


log = logging.Logger("sharing")
log.addHandler(handler := SlowToLock())


def log_for_ever(event: str) -> None:
    try:
        note("begin")
        while True:
            log.info("a row")
    except BaseException as error:
        note("seen", n=type(error).__name__)
        threading.Thread(target=lambda: note("lock", n=handler.lock.acquire(blocking=False))).start()
        time.sleep(0.1)
        raise


assign_queue(Queue("on_thread", str, max_attempts=1), timeout=0.3, concurrency=2)(log_for_ever)
assign_queue(Queue("on_main_thread", str, max_attempts=1), timeout=0.3, dedicated=True)(log_for_ever)
assign_queue("unlimited", timeout=None, concurrency=2)(log_for_ever)


@flow("in_step", timeout=0.3, max_attempts=1)
async def in_step(run: AsyncRun) -> None:
    await run.step(log_for_ever, "rows")


def answer_second_request(listener: socket.socket) -> None:
    """Serves HTTP/2. The answer comes after the timeout of the job that has sent the first request."""
    connection, _ = listener.accept()
    peer = H2Connection(H2Configuration(client_side=False))
    peer.initiate_connection()
    while data := connection.recv(65536):
        for event in peer.receive_data(data):
            if isinstance(event, RequestReceived):
                note("request")
                if event.stream_id > 1:
                    time.sleep(2)
                    peer.send_headers(event.stream_id, [(":status", "200")], end_stream=True)
        connection.sendall(peer.data_to_send())


client = httpx.Client(http1=False, http2=True, timeout=60, trust_env=False)


@assign_queue(Queue("multiplexed", str, max_attempts=1), concurrency=2)
def request(event: str) -> None:
    if event == "first":
        listener = socket.create_server(("127.0.0.1", 0))
        client.base_url = "http://{}:{}".format(*listener.getsockname())
        threading.Thread(target=answer_second_request, args=(listener,), daemon=True).start()
    try:
        note(event, n=client.get("/").status_code)
    except BaseException as error:
        note(event, n=type(error).__name__)
        raise
