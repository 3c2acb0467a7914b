"""A live server recovers from a replaced stream, even if the broker fails a second time meanwhile."""

import asyncio
import sqlite3
import time
from contextlib import closing
from threading import Event

import httpx
import pytest
import uvloop

from postroom import send_event
from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from postroom.live import revoke
from postroom.live.send import EVENTS, REVOKED
from testbed.waiting import TIMEOUT, eventually
from tests.live.conftest import Server, delete_database, token
from tests.live.http_status import status
from tests.live.raw_sockets import listen, read_until

on_sqlite = pytest.mark.parametrize("broker_url", ["sqlite"], indirect=True)


@pytest.fixture
def server(request, broker_url):
    server = Server(broker_url, new_loop=request.param.new_event_loop)
    yield server
    server.stop()


def intercept_reader(broker, stream, around):
    """Passes the next call of ``broker.reader`` for ``stream`` to ``around``, which causes a fault at that moment."""
    original = broker.reader

    def call(name, *arguments):
        if name != stream:
            return original(name, *arguments)
        del broker.reader
        return around(lambda: original(name, *arguments))

    broker.reader = call


def assert_recovers(server, old_token, old_position):
    """Checks that the server asks for new tokens, and then follows both streams again."""
    eventually(lambda: status(server, old_token) == 401)
    eventually(lambda: position(server) != old_position)
    with listen(server, "stream") as connection:
        send_event("later", to="all")
        read_until(connection, b'"later"')
    revoked = token(8)
    revoke(8)
    eventually(lambda: status(server, revoked) == 410)


def position(server):
    return httpx.get(f"{server.url}health", timeout=TIMEOUT, trust_env=False).json()["position"]


@pytest.mark.medium
@on_sqlite
def test_a_server_that_has_read_no_revocation_follows_a_replaced_file(broker_url, start, tmp_path):
    with closing(connect(broker_url)) as broker:
        broker.publish(REVOKED, [Message(new_id(), b'"1"', {}, time.time() - 7200) for _ in range(50)], 0, TIMEOUT)
    server = start()
    server.while_paused(lambda: delete_database(tmp_path))
    revoked = token()
    revoke(7)
    eventually(lambda: status(server, revoked) == 410)


@pytest.mark.slow
@on_sqlite
@pytest.mark.parametrize(
    ("server", "stream"), [(uvloop, EVENTS), (asyncio, REVOKED)], indirect=["server"], ids=["events", "revocations"]
)
def test_the_file_is_replaced_again_while_it_is_read(server, stream, tmp_path):
    old_token, old_position, replaced = token(""), position(server), Event()

    def replace_after_the_first_read(open_reader):
        reader = open_reader()

        async def read():
            nonlocal old_token, old_position
            del reader.read
            await reader.read()
            # The other stream must be followed already, or it would wait for an offset of the deleted file.
            await asyncio.to_thread(eventually, other_stream_is_followed)
            old_token, old_position = token(""), await asyncio.to_thread(position, server)
            delete_database(tmp_path)
            replaced.set()
            return await reader.read()

        reader.read = read
        return reader

    def other_stream_is_followed():
        return status(server, old_token) == 401 if stream == EVENTS else position(server) != old_position

    intercept_reader(server.broker, stream, replace_after_the_first_read)
    server.while_paused(lambda: delete_database(tmp_path))
    assert replaced.wait(TIMEOUT)
    assert_recovers(server, old_token, old_position)


@pytest.mark.slow
@on_sqlite
@pytest.mark.parametrize("server", [uvloop], indirect=True, ids=["uvloop"])
def test_the_file_is_locked_while_revocations_are_read(server, tmp_path):
    old_token, old_position = token(""), position(server)

    def locked(_open_reader):
        other = tmp_path / "locked.db"  # Nobody can lock out the readers of a file that the server has open.
        with closing(sqlite3.connect(other)) as connection, closing(connect(f"sqlite:///{other}")) as broker:
            connection.execute("BEGIN EXCLUSIVE")
            return broker.reader(REVOKED)

    intercept_reader(server.broker, REVOKED, locked)
    server.while_paused(lambda: delete_database(tmp_path))
    assert_recovers(server, old_token, old_position)


@pytest.mark.slow
@pytest.mark.rabbitmq
@pytest.mark.parametrize("broker_url", ["rabbitmq"], indirect=True)
@pytest.mark.parametrize(
    ("server", "stream"), [(asyncio, EVENTS), (uvloop, REVOKED)], indirect=["server"], ids=["events", "revocations"]
)
def test_the_virtual_host_is_recreated_and_then_briefly_refuses_the_user(server, stream, broker_url, rabbit_node):
    old_token, old_position = token(""), position(server)
    vhost, refused = broker_url.rpartition("/")[2], Event()

    def refuse_the_first_read(open_reader):
        reader = open_reader()

        async def read():
            del reader.read
            rabbit_node.evaluate(f'rabbit_auth_backend_internal:clear_permissions(<<"guest">>, <<"{vhost}">>, <<>>)')
            try:
                return await reader.read()
            finally:
                rabbit_node.set_permissions(vhost, "guest", ".*", ".*", ".*")
                refused.set()

        reader.read = read
        return reader

    intercept_reader(server.broker, stream, refuse_the_first_read)
    rabbit_node.delete_vhost(vhost)
    rabbit_node.add_vhost(vhost)
    assert refused.wait(TIMEOUT)
    assert_recovers(server, old_token, old_position)
