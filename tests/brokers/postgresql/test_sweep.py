"""Every row of ``events`` is held by a session or will be handed out, whatever has happened to the other tables."""

import psycopg
import pytest

from postroom.brokers.base import Broker
from postroom.brokers.postgresql import sweep
from testbed.waiting import eventually
from tests.brokers.conformance.site import PostgreSQL, ids, messages

pytestmark = pytest.mark.postgres

DAMAGE = {
    "claims are missing": "DELETE FROM postroom.claims",
    "their holder does not exist": "UPDATE postroom.claims SET holder = 7",
    "the position is another server's": """
        DELETE FROM postroom.claims;
        UPDATE postroom.positions SET seq = seq + 1000000, seen = '9000000000:9000000000:'""",
    "the rows are another server's": "DELETE FROM postroom.claims; UPDATE postroom.events SET xid = '9000000000'",
}


def problems(broker: Broker) -> list[str]:
    return [finding.what for finding in broker.diagnose() if finding.about == "tables" and finding.level != "ok"]


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGE.values(), ids=DAMAGE)
def test_unreachable_events_are_reported_and_handed_out(
    site: PostgreSQL, broker: Broker, queue: str, damage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep, "INTERVAL", 0.5)
    broker.publish(queue, sent := messages(5), 0, 30)
    leaving = site.consumer()
    leaving.take(queue, 5)
    leaving.close()
    site.server.execute(damage, site.database)
    assert any(f"5 jobs of {queue} are out of every worker's reach" in what for what in problems(broker))
    consumer = site.consumer()
    assert ids(consumer.take(queue, 5, prefetch=100)) == ids(sent)
    broker.publish(queue, new := messages(2), 0, 30)
    assert ids(consumer.next(queue, 2)) == ids(new)
    assert problems(broker) == []


@pytest.mark.slow
def test_a_consumer_that_is_running_sweeps_again(
    site: PostgreSQL, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It also finds rows that were copied from another server, which no look for new events notices."""
    monkeypatch.setattr(sweep, "INTERVAL", 0.0)
    monkeypatch.setattr(sweep, "SHARE", 1.0)
    broker.publish(queue, messages(3), 0, 30)
    consumer = site.consumer()
    consumer.ack(consumer.take(queue, 3, prefetch=10))
    eventually(lambda: broker.figures(queue).in_hand == 0, "they are done")
    for seq in (1, 500):
        copy = f"({seq}, '3', '{queue}', 'copy {seq}', '')"
        site.server.execute(f"INSERT INTO postroom.events (seq, xid, lane, id, body) VALUES {copy}", site.database)
        assert ids(consumer.next(queue, 1)) == [f"copy {seq}"]


@pytest.mark.medium
def test_a_sweep_leaves_healthy_tables_alone(site: PostgreSQL, broker: Broker, queue: str) -> None:
    """Events are in hand, given back, committed late, not committed, and waiting."""
    insert = "INSERT INTO postroom.events (lane, body) VALUES (%s, '')"
    url = site.server.address(site.database)
    broker.declare(queue)
    with psycopg.connect(url) as late, psycopg.connect(url) as still_open:
        late.execute(insert, (queue,))
        still_open.execute(insert, (queue,))
        broker.publish(queue, messages(6), 0, 30)
        consumer = site.consumer()
        held = consumer.take(queue, 4)
        consumer.unsubscribe(queue)
        consumer.give_back(held[2:])
        late.commit()
        eventually(lambda: broker.figures(queue).ready == 5, "two are back")
        assert problems(broker) == []


@pytest.mark.medium
def test_a_restored_row_is_not_handed_out_again_when_the_server_reaches_its_transaction_id(
    site: PostgreSQL, broker: Broker, queue: str
) -> None:
    broker.declare(queue)
    soon = "(pg_current_xact_id()::text::bigint + 300)::text::xid8"
    restore = f"INSERT INTO postroom.events (xid, lane, id, body) VALUES ({soon}, '{queue}', 'restored', '')"
    site.server.execute(restore, site.database)
    holder = site.consumer()
    holder.take(queue, 1)
    with psycopg.connect(site.server.address(site.database), autocommit=True) as connection:
        for _ in range(300):
            connection.execute("SELECT pg_current_xact_id()")
    broker.publish(queue, new := messages(1), 0, 30)
    assert ids(site.consumer().take(queue, 1)) == ids(new)
