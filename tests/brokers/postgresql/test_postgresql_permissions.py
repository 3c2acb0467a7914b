"""Roles with few rights."""

import asyncio
from collections.abc import Iterator

import pytest

from postroom.errors import BrokerError, NotPublished
from testbed.postgres import Postgres
from testbed.waiting import TIMEOUT
from tests.brokers.conformance.site import Site, ids, messages, new_queue

pytestmark = pytest.mark.postgres


@pytest.fixture
def database(postgres_server: Postgres) -> Iterator[str]:
    """In which nobody may create anything, with a role of its name that may connect."""
    name = new_queue()
    postgres_server.create(name)
    postgres_server.create_role(name)
    yield name
    postgres_server.drop(name)
    postgres_server.execute(f'DROP ROLE "{name}"')


@pytest.fixture
def site(postgres_server: Postgres, database: str) -> Iterator[Site]:
    site = Site()
    site.url = postgres_server.address(database, database)
    yield site
    site.end()


def test_the_error_has_what_an_administrator_must_run(
    site: Site, database: str, queue: str, postgres_server: Postgres
) -> None:
    broker = site.broker()
    with pytest.raises(NotPublished, match="an administrator of the database must run: ") as caught:
        broker.publish(queue, messages(1), 0, 30)
    postgres_server.execute(str(caught.value).partition("must run: ")[2], database)
    broker.publish(queue, sent := messages(1), 0, 30)
    assert ids(site.consumer().take(queue, 1)) == ids(sent)


@pytest.mark.medium
def test_a_role_that_may_only_change_rows_uses_the_tables_of_another(
    site: Site, database: str, queue: str, postgres_server: Postgres
) -> None:
    owner = Site()
    owner.url = postgres_server.address(database)
    owner.broker().declare(queue)
    owner.end()
    postgres_server.execute(f'GRANT USAGE ON SCHEMA postroom TO "{database}"', database)
    rights = "SELECT, INSERT, UPDATE, DELETE"
    postgres_server.execute(f'GRANT {rights} ON ALL TABLES IN SCHEMA postroom TO "{database}"', database)
    broker, consumer = site.broker(), site.consumer()
    broker.publish(queue, sent := messages(3), 0, 30)
    done, failed, _ = consumer.take(queue, 3)
    consumer.ack([done])
    assert consumer.reschedule(failed, {}, 0.1)
    assert ids(consumer.next(queue, 1)) == [sent[1].id]


@pytest.mark.medium
def test_a_role_that_may_delete_nothing_hears_of_it_when_it_reads_a_stream(
    site: Site, database: str, postgres_server: Postgres
) -> None:
    """Readers delete what is old. The first one has its entries by then."""
    owner = Site()
    owner.url = postgres_server.address(database)
    start = owner.broker().newest("full.stream").offset
    end = owner.broker().newest("empty.stream").offset + 1
    owner.end()
    postgres_server.execute(f'GRANT USAGE ON SCHEMA postroom TO "{database}"', database)
    postgres_server.execute(
        f'GRANT SELECT, INSERT, UPDATE ON ALL TABLES IN SCHEMA postroom TO "{database}"', database
    )
    broker = site.broker()

    async def both() -> None:
        async with asyncio.timeout(TIMEOUT):
            full, empty = broker.reader("full.stream", start), broker.reader("empty.stream", end)
            found, refused = await asyncio.gather(full.read(), empty.read(), return_exceptions=True)
        assert isinstance(found, list)
        assert isinstance(refused, BrokerError)
        assert "the owner of the schema must run: GRANT" in str(refused)

    asyncio.run(both())
