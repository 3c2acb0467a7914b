"""A stream keeps its entries for many readers, who all see the same order."""

import asyncio
from pathlib import Path

import pytest

from postroom.base.wire.stream import Entry
from postroom.brokers.base import Broker
from testbed.waiting import eventually
from tests.brokers.conformance.site import Site
from tests.brokers.conformance.stream_entries import ids, messages, read, stream


def test_every_reader_gets_every_entry_in_the_order_of_publish(broker: Broker) -> None:
    name, sent = stream(), messages(250)
    start = broker.newest(name).offset
    broker.publish(name, sent[:200], 0, 10)
    broker.publish(name, sent[200:], 0, 10)

    async def both() -> list[list[Entry]]:
        readers = [broker.reader(name, start) for _ in range(2)]
        entries_by_reader = [await read(reader, 251) for reader in readers]
        for reader in readers:
            await reader.close()
        return entries_by_reader

    first, second = asyncio.run(both())
    assert ids(first)[1:] == [each.id for each in sent]
    assert first == second
    assert [entry.message.body for entry in first[1:]] == [each.body for each in sent]
    assert sorted({entry.offset for entry in first}) == [entry.offset for entry in first]


def test_a_reader_starts_at_an_offset_or_by_age_and_waits_for_more(broker: Broker) -> None:
    name, sent = stream(), messages(6)
    broker.newest(name)
    broker.publish(name, sent[:3], 0, 10)

    async def follow() -> None:
        reader = broker.reader(name, age=3600.0)
        everything = await read(reader, 4)
        assert ids(everything)[-3:] == [each.id for each in sent[:3]]
        later = broker.reader(name, everything[-2].offset)
        assert ids(await read(later, 2)) == [each.id for each in sent[1:3]]
        waiting = asyncio.create_task(read(later, 3))
        await asyncio.to_thread(broker.publish, name, sent[3:], 0, 10)
        assert ids(await waiting) == [each.id for each in sent[3:]]
        await reader.close()
        await later.close()

    asyncio.run(follow())


def test_a_closed_reader_leaves_nothing_open(broker: Broker) -> None:
    name = stream()
    start = broker.newest(name).offset

    async def read_and_close() -> None:
        reader = broker.reader(name, start)
        await read(reader, 1)
        await reader.close()

    asyncio.run(read_and_close())
    before = descriptors()
    for _ in range(5):
        asyncio.run(read_and_close())
    eventually(lambda: descriptors() <= before, lambda: f"{before} descriptors were open, now {descriptors()}")


def descriptors() -> int:
    """How many this process has open."""
    return len(list(Path("/dev/fd").iterdir()))


def test_a_stream_is_not_a_queue(broker: Broker, site: Site) -> None:
    name = stream()
    broker.publish(name, messages(1), 0, 10)
    assert name not in broker.queues()


@pytest.mark.parametrize("fault", ["sever", "kill_server"])
def test_a_reader_goes_on_after_its_connection_was_lost(fault: str, site: Site) -> None:
    broker = site.severable_broker()
    name, sent = stream(), messages(40)
    start = broker.newest(name).offset

    async def follow() -> list[Entry]:
        reader = broker.reader(name, start)
        await asyncio.to_thread(broker.publish, name, sent[:20], 0, 10)
        entries = await read(reader, 21)
        if (lose := getattr(site, fault)) is not None:
            await asyncio.to_thread(lose)
        await asyncio.to_thread(broker.publish, name, sent[20:], 0, 20)
        entries += await read(reader, 20)
        await reader.close()
        return entries

    assert ids(asyncio.run(follow()))[1:] == [each.id for each in sent]
