"""Streams on PostgreSQL: the order of commits, servers that are replaced, and what is deleted when."""

import asyncio
import os
import signal
import time

import psycopg
import pytest

from postroom.base.wire.stream import StreamChanged, StreamReader
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.postgresql import expired, streams
from postroom.brokers.postgresql.address import server
from postroom.brokers.postgresql.link import Link
from postroom.errors import BrokerError
from testbed.postgres import Postgres, Replica
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.site import PostgreSQL, Site
from tests.brokers.conformance.stream_entries import ids, messages, read, stream
from tests.brokers.postgresql.server_programs import TRANSACTIONS, run_program

pytestmark = pytest.mark.postgres

INSERT = "INSERT INTO postroom.entries (stream, id, body) VALUES (%s, %s, '1')"


READING = "SELECT pid FROM pg_stat_activity WHERE query LIKE '%WITH ORDINALITY%' AND pid <> pg_backend_pid()"
"""The connection that has read a stream last."""


def read_now(reader: StreamReader, count: int) -> list[str]:
    """The ids of at least so many entries."""
    return ids(asyncio.run(read(reader, count)))


def wait_for_cleanup(broker, name):
    """Leaves the readers' connection idle. It deletes expired entries after the first read and before the second."""
    for _ in range(2):
        read_now(broker.reader(name, 0), 1)


@pytest.mark.medium
def test_an_entry_that_is_committed_late_reaches_every_reader(site: PostgreSQL, broker: Broker) -> None:
    name = stream()
    start = broker.newest(name).offset + 1
    early = broker.reader(name, start)
    url = site.server.address(site.database)  # the site's role may not keep a transaction open
    with psycopg.connect(url) as slow, psycopg.connect(url) as undone:
        slow.execute(INSERT, (name, "late"))
        undone.execute(INSERT, (name, "undone"))
        broker.publish(name, sent := messages(3), 0, 10)
        undone.rollback()
        assert read_now(early, 3) == [each.id for each in sent]
        slow.commit()
    broker.publish(name, more := messages(2), 0, 10)
    expected = [*(each.id for each in sent), "late", *(each.id for each in more)]
    assert read_now(early, 3) == expected[3:]
    assert read_now(site.broker().reader(name, start), 6) == expected


@pytest.mark.medium
def test_a_publish_wakes_readers(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "POLL_INTERVAL", 1000.0)
    name = stream()
    reader = broker.reader(name, broker.newest(name).offset + 1)

    async def follow() -> None:
        for _ in range(3):
            reading = asyncio.create_task(read(reader, 1))
            await asyncio.sleep(0.2)  # it waits
            await asyncio.to_thread(broker.publish, name, messages(1), 0, 10)
            await reading

    asyncio.run(follow())


@pytest.mark.medium
def test_a_plain_insert_is_found(site: PostgreSQL, broker: Broker) -> None:
    name = stream()
    reader = broker.reader(name, broker.newest(name).offset + 1)

    async def follow() -> None:
        reading = asyncio.create_task(read(reader, 1))
        await asyncio.sleep(0.2)  # it waits
        with psycopg.connect(site.server.address(site.database)) as other:
            other.execute(INSERT, (name, "plain"))
        assert ids(await reading) == ["plain"]

    asyncio.run(follow())


@pytest.mark.slow
def test_a_reader_says_since_when_the_server_is_away(
    site: PostgreSQL, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "SILENCE_TIMEOUT", 1.0)
    name, sent = stream(), messages(1)
    reader = broker.reader(name, broker.newest(name).offset + 1)

    async def follow() -> None:
        reading = asyncio.create_task(read(reader, 1))
        assert reader.lost_since is None
        site.server.kill()
        try:
            async with asyncio.timeout(TIMEOUT):
                while reader.lost_since is None:
                    await asyncio.sleep(0.01)
            assert reader.lost_since < time.monotonic() - 1.0
        finally:
            await asyncio.to_thread(site.server.start)
        async with asyncio.timeout(TIMEOUT):
            while reader.lost_since is not None:
                await asyncio.sleep(0.01)
        await asyncio.to_thread(broker.publish, name, sent, 0, TIMEOUT)
        assert ids(await reading) == [sent[0].id]

    asyncio.run(follow())


@pytest.mark.medium
def test_a_reader_leaves_a_connection_that_hangs(site, broker, monkeypatch, caplog):
    monkeypatch.setattr(Link, "timeout", 1.0)
    name, sent = stream(), messages(1)
    reader = broker.reader(name, broker.newest(name).offset + 1)
    broker.publish(name, sent, 0, TIMEOUT)
    wait_for_cleanup(broker, name)  # A backend that is stopped with the stream's lock would block every reader.
    backend = site.server.value(READING, site.database)
    os.kill(backend, signal.SIGSTOP)
    try:
        assert read_now(reader, 1) == [sent[0].id]
    finally:
        os.kill(backend, signal.SIGCONT)
    assert "the server does not answer" in caplog.text


def test_a_mistake_in_the_url_is_raised(site: PostgreSQL) -> None:
    broker = connect(site.url.replace(site.database, "missing"))
    for act in (lambda: broker.newest("a.stream"), lambda: asyncio.run(broker.reader("a.stream", 1).read())):
        with pytest.raises(BrokerError, match='"missing" does not exist') as raised:
            act()
        assert raised.value.permanent
    broker.close()


@pytest.mark.medium
@pytest.mark.parametrize("then", [3, 40])
def test_the_reader_of_an_emptied_stream_is_notified(site: PostgreSQL, broker: Broker, then: int) -> None:
    name = stream()
    reader = broker.reader(name, broker.newest(name).offset)
    broker.publish(name, messages(20), 0, 10)
    read_now(reader, 21)
    wait_for_cleanup(broker, name)  # TRUNCATE could deadlock with it.
    site.server.execute("TRUNCATE postroom.entries, postroom.offsets", site.database)
    broker.publish(name, messages(then), 0, 10)
    with pytest.raises(StreamChanged):
        read_now(reader, 1)
    assert len(read_now(broker.reader(name, 0), then)) == then


@pytest.mark.medium
@pytest.mark.parametrize("then", [3, 40])
def test_a_reader_of_recent_entries_that_has_found_none_follows_an_emptied_stream(site, broker, then):
    name, other, old = stream(), stream(), messages(20)
    for each in old:
        each.published -= 7200
    broker.publish(name, old, 0, 10)
    broker.publish(other, messages(1), 0, 10)
    reader = broker.reader(name, None, 3600)

    async def read_in_vain():
        waiting = asyncio.create_task(reader.read())
        await asyncio.sleep(0)
        await read(broker.reader(other, 0), 1)  # The broker answers reads in order.
        assert waiting.cancel()

    asyncio.run(read_in_vain())
    site.server.execute("DELETE FROM postroom.entries; DELETE FROM postroom.offsets", site.database)
    broker.publish(name, sent := messages(then), 0, 10)
    assert read_now(reader, 1) == [each.id for each in sent]


@pytest.mark.slow
def test_a_replica_that_lacks_the_last_entries_takes_over() -> None:
    """It gives their offsets to new ones."""
    name = stream()
    with Postgres() as primary, Replica(primary) as replica:
        site = PostgreSQL(primary)
        site.url = site.url.replace(f":{primary.port}", f":{primary.port},127.0.0.1:{replica.port}")
        broker = site.broker()
        start = broker.newest(name).offset
        broker.publish(name, kept := messages(2), 0, 30)
        behind, ahead = (broker.reader(name, start + 1) for _ in range(2))
        read_now(behind, 2)

        def copied() -> int | None:
            try:
                with psycopg.connect(replica.address(site.database)) as connection:
                    return connection.execute("SELECT max(last) FROM postroom.offsets").fetchall()[0][0]
            except psycopg.Error:  # the database or the table has not arrived yet
                return None

        eventually(lambda: copied() == start + 2, "the replica has them")
        replica.cut_off()
        broker.publish(name, messages(3), 0, 30)
        read_now(ahead, 5)
        primary.kill()
        replica.promote()
        broker.publish(name, fresh := messages(5), 0, 60)
        with pytest.raises(StreamChanged):
            read_now(ahead, 1)
        assert read_now(behind, 5) == [each.id for each in fresh]
        assert read_now(broker.reader(name, start + 1), 7) == [each.id for each in [*kept, *fresh]]
        site.close()


@pytest.mark.slow
def test_a_restored_dump_repeats_and_misses_nothing(site: PostgreSQL, broker: Broker) -> None:
    """The other server has lower transaction numbers than those in the tables, and comes to these later."""
    name = stream()
    start = broker.newest(name).offset + 1
    site.server.execute(TRANSACTIONS)
    with psycopg.connect(site.server.address(site.database)) as slow:
        slow.execute(INSERT, (name, "late"))
        broker.publish(name, sent := messages(3), 0, 10)
        read_now(broker.reader(name, start), 3)
        slow.commit()
    expected = [*(each.id for each in sent), "late"]
    dump = run_program("pg_dump", site.server.address(site.database))
    with Postgres() as other:
        other.create_role(site.database)
        other.create(site.database)
        run_program("psql", "--quiet", "--set=ON_ERROR_STOP=1", other.address(site.database), stdin=dump)
        restored = Site()
        restored.url = other.address(site.database, site.database)
        there = restored.broker()
        for _ in range(4):
            assert read_now(there.reader(name, start), len(expected)) == expected
            there.publish(name, sent := messages(2), 0, 10)
            expected += [each.id for each in sent]
            assert read_now(there.reader(name, start), len(expected)) == expected
            other.execute(TRANSACTIONS)
        restored.end()


@pytest.mark.medium
def test_old_entries_are_deleted_and_offsets_go_on(site: PostgreSQL, broker: Broker) -> None:
    name = stream()
    start = broker.newest(name).offset
    lagging = broker.reader(name, start)
    read_now(lagging, 1)
    old, new = messages(150), messages(150)
    for each in old:
        each.published -= 8 * 86400
    for some in (old[:70], old[70:], new):
        broker.publish(name, some, 0, 10)
        broker.newest(name)
    # Streams with an older first entry than this are not shortened: the newest time counts.
    site.server.execute("UPDATE postroom.offsets SET published = 0 WHERE last <= 151", site.database)
    delete_expired(site)
    reader = broker.reader(name, start)
    entries = asyncio.run(read(reader, 150))
    assert ids(entries) == [each.id for each in new]
    assert entries[0].offset == start + 151
    with pytest.raises(StreamChanged):
        read_now(lagging, 1)
    broker.publish(name, more := messages(1), 0, 10)
    assert read_now(reader, 1) == [more[0].id]


@pytest.mark.medium
def test_the_oldest_entries_go_when_a_stream_is_too_large(
    site: PostgreSQL, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postroom.base.wire.stream.MAX_STREAM_SIZE", 100_000)
    large, recent = stream(), stream().replace(".stream", ".recent.stream")
    for name in (large, recent):
        for each in messages(20):
            each.body = b"1" * 10_000
            broker.publish(name, [each], 0, 10)
            broker.newest(name)
    delete_expired(site)
    assert len(read_now(broker.reader(large, 0), 10)) == 10
    assert len(read_now(broker.reader(recent, 0), 1)) == 1


@pytest.mark.medium
def test_a_stream_grows_quickly_from_nothing(broker: Broker) -> None:
    """For the planner the tables are empty for a minute. If it read all entries for each one, this took minutes."""
    name = stream()
    reader = broker.reader(name, broker.newest(name).offset + 1)
    for _ in range(10):
        broker.publish(name, messages(1000), 0, 10)
    began = time.monotonic()
    newest = broker.newest(name)
    entries = read_now(reader, 10_000)
    assert len(entries) == 10_000
    assert entries[-1] == newest.message.id
    assert time.monotonic() - began < 20


def delete_expired(site: PostgreSQL) -> None:
    with Link(server(site.url)).use() as connection:
        while expired.delete_expired(connection) < 60:
            pass
        connection.close()
