"""Connects to RabbitMQ: finds a host, logs in, and says what is wrong if that fails."""

import asyncio
import itertools
import logging
import os
import random
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Protocol

from postroom.base.policy.retry import backoff
from postroom.base.system.threads import call_into_future, start
from postroom.errors import BrokerError

from .address import Address, tls_context
from .amqp.connection import AMQPConnection, ChannelClosed, NotPermitted, RequestTimeout

log = logging.getLogger("postroom.rabbitmq")

CONNECT_TIMEOUT: Final = 5.0  # for TCP and TLS
NOT_ALLOWED: Final = 530  # AMQP's reply code for a virtual host that is missing, forbidden or at its limit
HANDSHAKE_POLL_INTERVAL: Final = 0.002  # seconds between attempts to continue a TLS handshake
# Reply codes of a node whose replica of a stream is missing or broken. 0: the node closed the connection.
NO_REPLICA_CODES: Final = (406, 541, 0)
MAX_ROUNDS: Final = 5  # a load balancer leads to another node each time
MAX_BACKOFF: Final = 4.0  # work goes on within 5 s of a broker's return; the jitter spreads a fleet


class CannotConnect(BrokerError):
    """Connecting failed. ``permanent`` is true if retrying will not help."""

    def __init__(self, message: str, permanent: bool) -> None:
        super().__init__(message)
        self.permanent = permanent


class UnsuitableNode(CannotConnect):
    """This node failed the caller's check, but another node may pass it."""


NodeCheck = Callable[[AMQPConnection], Awaitable[None]]
"""Checks a new connection, and raises BrokerError if its node cannot serve the caller's purpose."""


class ConnectionFactory(Protocol):
    """Opens a connection to the configured broker. ``role`` becomes part of the connection's name."""

    def __call__(self, role: str, check_node: NodeCheck | None = None) -> Awaitable[AMQPConnection]: ...


def backoffs(limit: float = MAX_BACKOFF) -> Iterator[float]:
    """Yields the backoff before each retry, in seconds: exponential with full jitter, starting below a second."""
    for failures in itertools.count(1):
        yield backoff(failures, 0.5, random.random(), limit)


async def connect(address: Address, password: str, name: str, check_node: NodeCheck | None = None) -> AMQPConnection:
    """Tries the hosts in random order, and returns the first connection that passes ``check_node``. ``name`` is shown
    in RabbitMQ's list of connections. Raises CannotConnect, or SettingsError for an unreadable TLS file."""
    failures: dict[str, CannotConnect] = {}
    endpoints = random.sample(address.hosts, len(address.hosts))
    for _ in range(1 if check_node is None else MAX_ROUNDS):
        for host, port in list(endpoints):
            try:
                return await reach(host, port, address, (password, name), check_node)
            except CannotConnect as failure:
                failures[f"{host}:{port}"] = failure
                if not isinstance(failure, UnsuitableNode):
                    endpoints.remove((host, port))
    reason = "; ".join(f"RabbitMQ at {endpoint}: {failure}" for endpoint, failure in failures.items())
    raise CannotConnect(
        f"cannot connect to {reason}", permanent=all(failure.permanent for failure in failures.values())
    )


async def reach(
    host: str, port: int, address: Address, login: tuple[str, str] | None = None, check_node: NodeCheck | None = None
) -> AMQPConnection:
    """Connects to one host, trying each of its IP addresses. ``login`` is the password and the connection's name.
    Without it, the connection can only report the broker's version. Raises the same errors as ``connect``."""
    context = None if address.tls is None else tls_context(address.tls)
    for ip_address in await _resolve(host, port):
        try:
            connection = await _attempt((ip_address, port), host, context, address, login)
            return connection if check_node is None else await _checked(connection, check_node)
        except CannotConnect as failure:
            if failure.permanent:
                raise
            last_failure = failure
    raise last_failure


async def _checked(connection: AMQPConnection, check_node: NodeCheck) -> AMQPConnection:
    """Returns the connection if it passes ``check_node``. Otherwise closes it and raises: UnsuitableNode if another
    node may pass, CannotConnect if this one does not answer, or else the check's own error."""
    try:
        await check_node(connection)
    except BaseException as error:
        await connection.close()
        if isinstance(error, ChannelClosed) and error.code in NO_REPLICA_CODES:
            raise UnsuitableNode(str(error), permanent=False) from error
        if isinstance(error, RequestTimeout):
            raise CannotConnect(str(error), permanent=False) from error
        raise
    return connection


async def _resolve(host: str, port: int) -> list[str]:
    """Returns the host's IP addresses, or raises CannotConnect. Uses a daemon thread, so that a slow name server
    cannot delay an exit."""
    answer: Future[list[Any]] = Future()
    answer.set_running_or_notify_cancel()  # the thread cannot be stopped
    look_up = partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
    start(partial(call_into_future, answer, look_up), "postroom-resolve")
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT):
            address_infos = await asyncio.wrap_future(answer)
    except TimeoutError:
        raise CannotConnect("the name server does not answer", permanent=False) from None
    except (OSError, UnicodeError) as error:
        permanent = isinstance(error, UnicodeError) or error.errno in _NO_SUCH_HOST
        raise CannotConnect(f"the host's address cannot be found ({error})", permanent=permanent) from None
    return list(dict.fromkeys(str(socket_address[0]) for *_, socket_address in address_infos))


_NO_SUCH_HOST = {socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME)}


async def _attempt(
    endpoint: tuple[str, int],
    host: str,
    context: ssl.SSLContext | None,
    address: Address,
    login: tuple[str, str] | None,
) -> AMQPConnection:
    """Connects to one IP address, and logs in if ``login`` is given. Raises CannotConnect."""
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT):
            sock = await _open_socket(endpoint, host, context)
    except TimeoutError:
        raise CannotConnect(f"no answer within {CONNECT_TIMEOUT:.0f} seconds", permanent=False) from None
    except ssl.SSLCertVerificationError as error:
        reason = f"its certificate is not trusted ({error.verify_message})"
        raise CannotConnect(reason, permanent=True) from error
    except OSError as error:
        # asyncio replaces the system's error message with its own.
        reason = os.strerror(error.errno) if error.errno and not isinstance(error, ssl.SSLError) else str(error)
        raise CannotConnect(reason, permanent=False) from error
    connection = AMQPConnection(asyncio.get_running_loop(), sock)
    try:
        await connection.greet()
        if login is not None:
            password, name = login
            await connection.log_in(address.user, password, address.vhost, address.heartbeat, name, address.namespace)
    except ChannelClosed as error:
        raise _refusal(error, address) from error
    except RequestTimeout as error:
        raise CannotConnect(str(error), permanent=False) from error
    except BaseException:
        connection.abort("closed by this program")
        raise
    return connection


async def _open_socket(address: tuple[str, int], name: str, context: ssl.SSLContext | None) -> socket.socket:
    """Connects a socket to an IP address. With ``context``, does the TLS handshake for ``name``. Raises OSError."""
    loop = asyncio.get_running_loop()
    sock = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await loop.sock_connect(sock, address)
        if context is not None:
            sock = context.wrap_socket(sock, server_hostname=name, do_handshake_on_connect=False)
            await _shake_hands(sock)
    except BaseException:
        sock.close()
        raise
    return sock


async def _shake_hands(sock: ssl.SSLSocket) -> None:
    while True:
        try:
            sock.do_handshake()
            return
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            await asyncio.sleep(HANDSHAKE_POLL_INTERVAL)


def _refusal(error: ChannelClosed, address: Address) -> CannotConnect:
    if isinstance(error, NotPermitted):
        reason = f"the login of user {address.user!r} was refused: check the password in the URL or the secrets file"
        return CannotConnect(reason, permanent=True)
    if error.code == NOT_ALLOWED and "limit" not in str(error):
        reason = f"the virtual host {address.vhost!r} does not exist or user {address.user!r} may not use it"
        return CannotConnect(reason, permanent=True)
    return CannotConnect(str(error), permanent=False)
