"""Jobs that block in a socket or wait for a child. Each has a server of its own on loopback, which never answers."""

import http.client
import multiprocessing
import os
import smtplib
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from typing import Any

import httpx
import requests
import trustme

from postroom import AsyncRun, Queue, Run, StepFailed, TimeLimitReached, assign_queue, flow
from postroom.extend import current_attempt

from .acts import note

LARGE = b"x" * 20_000_000
FAMILY = "sleep 600 & echo $$ $! > $STAGE_FOLDER/pids-{}; wait"
STUBBORN = f"trap '' TERM; {FAMILY}"

kept: list[Any] = []


def silent() -> tuple[str, int]:
    kept.append(server := socket.create_server(("127.0.0.1", 0)))
    return server.getsockname()


def full() -> tuple[str, int]:
    """An address whose backlog is full, so that a connection is never established."""
    kept.append(server := socket.create_server(("127.0.0.1", 0), backlog=0))
    kept.append(socket.create_connection(server.getsockname()))
    return server.getsockname()


def connected(timeout: float | None = None) -> socket.socket:
    kept.append(connection := socket.create_connection(silent(), timeout))
    return connection


def with_tls() -> ssl.SSLSocket:
    authority, server, client = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context()
    authority.issue_cert("localhost").configure_cert(server)
    authority.configure_trust(client)
    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=lambda: kept.append(server.wrap_socket(listener.accept()[0], server_side=True))).start()
    kept.append(
        connection := client.wrap_socket(
            socket.create_connection(listener.getsockname()), server_hostname="localhost"
        )
    )
    return connection


def by_connecting() -> None:
    kept.append(connection := socket.socket())
    connection.connect(full())


def by_http_client() -> None:
    connection = http.client.HTTPConnection(*silent(), timeout=600)
    connection.request("GET", "/")
    connection.getresponse()


def by_requests() -> None:
    with requests.Session() as session:
        session.trust_env = False
        session.get("http://{}:{}/".format(*silent()))


def by_httpx() -> None:
    httpx.post("http://{}:{}/".format(*silent()), content=LARGE, timeout=None, trust_env=False)


def by_reading(command: str) -> None:
    with subprocess.Popen(command, shell=True, stdout=subprocess.PIPE) as process:
        process.stdout.read()


def by_writing(command: str) -> None:
    time.sleep(0.02)  # A child from the clock tick in which the previous job ended may be that job's, and is spared.
    kept.append(process := subprocess.Popen(command, shell=True, stdin=subprocess.PIPE))
    process.stdin.write(LARGE)


def by_multiprocessing(command: str) -> None:
    process = multiprocessing.get_context("fork").Process(target=os.system, args=(command,))
    process.start()
    process.join()


def beside_a_socket(command: str) -> None:
    time.sleep(0.02)
    kept.append(subprocess.Popen(command, shell=True))
    connected().recv(1)


SOCKETS: dict[str, Callable[[], object]] = {
    "recv": lambda: connected().recv(1),
    "recv-timeout": lambda: connected(600).recv(1),
    "send": lambda: connected().sendall(LARGE),
    "send-timeout": lambda: connected(600).sendall(LARGE),
    "connect": by_connecting,
    "connect-timeout": lambda: socket.create_connection(full(), 600),
    "tls-handshake": lambda: ssl.create_default_context().wrap_socket(connected(), server_hostname="localhost"),
    "tls-recv": lambda: with_tls().recv(1),
    "tls-send": lambda: with_tls().sendall(LARGE),
    "http.client": by_http_client,
    "requests": by_requests,
    "httpx": by_httpx,
    "smtplib": lambda: smtplib.SMTP(*silent(), local_hostname="localhost"),
}
CHILDREN: dict[str, Callable[[str], object]] = {
    "run": lambda command: subprocess.run(command, shell=True),
    "run-timeout": lambda command: subprocess.run(command, shell=True, timeout=600),
    "run-session": lambda command: subprocess.run(command, shell=True, start_new_session=True),
    "communicate": lambda command: subprocess.run(command, shell=True, capture_output=True),
    "system": os.system,
    "read": by_reading,
    "write": by_writing,
    "multiprocessing": by_multiprocessing,
    "beside": beside_a_socket,
}


def block(how: str) -> None:
    seen = None
    try:
        try:
            note("begin", n=how)
            if how in SOCKETS:
                SOCKETS[how]()
            else:
                CHILDREN[how.removeprefix("stubborn-")]((STUBBORN if "stubborn" in how else FAMILY).format(how))
        finally:
            note("cleaned", n=how)  # an exception that comes late would hit this call
    except BaseException as error:
        seen = type(error).__name__
        raise
    finally:
        note("seen", n=how, error=seen)


assign_queue("blocked", timeout=None, concurrency=30)(block)
assign_queue(Queue("blocked_briefly", str, max_attempts=1), timeout=2, concurrency=30)(block)
assign_queue(Queue("blocked_alone", str, max_attempts=1), timeout=0.5, dedicated=True)(block)


@assign_queue(Queue("forgetful", str, max_attempts=1), timeout=0.5, concurrency=2)
def forgetful(event: str) -> None:
    """The exception arrives while Python finalizes the socket, which drops it."""
    socket.create_connection(silent()).recv(1)


def read_answer(way: str) -> str:
    return socket.create_connection(silent()).recv(1).decode()


@flow(timeout=0.5, max_attempts=1, concurrency=2)
def forgetful_flow(run: Run, way: str) -> None:
    try:
        run.each(read_answer, [way]) if way == "each" else run.step(read_answer, way)
    except StepFailed as failed:
        run.step(note, "ended", n=failed.error)
    else:
        run.step(note, "ended", n="an empty answer")


@assign_queue(Queue("careful", str, max_attempts=1), timeout=0.5)
def careful(step: str) -> None:
    """Has a socket and children that an interruption must not touch."""
    if step == "leave":
        kept.append(subprocess.Popen(["sleep", "600"]))
        note("left", pid_of_child=kept[-1].pid)
    elif step == "clean":
        ours, theirs = socket.socketpair()
        try:
            subprocess.run(["sleep", "600"])
        finally:
            threading.Timer(1.3, theirs.send, [b"answer"]).start()
            answer = ours.recv(10).decode()
            note("cleaned", answer=answer, status=subprocess.run(["sleep", "0.2"]).returncode)
    else:
        time.sleep(0.02)
        helper = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        try:
            connected().recv(1)
        except TimeLimitReached:
            current_attempt().restart_time_limit(60)
        status = subprocess.run(["sleep", "1.3"]).returncode
        note("resumed", answer=helper.communicate(b"answer")[0].decode(), status=status)


@flow("blocked_flow", timeout=0.5, max_attempts=1)
async def blocked_flow(run: AsyncRun, how: str) -> None:
    await run.step(block, how)
