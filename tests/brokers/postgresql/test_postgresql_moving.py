"""A database that moves to another server keeps its queues."""

import psycopg
import pytest

from postroom.brokers.base import Broker
from postroom.errors import NotPublished
from testbed.postgres import Postgres, Replica
from testbed.waiting import eventually
from tests.brokers.conformance.site import PostgreSQL, Site, ids, message, messages, new_queue
from tests.brokers.conformance.stored_data import StoredData
from tests.brokers.postgresql.server_programs import TRANSACTIONS, run_program

pytestmark = pytest.mark.postgres


@pytest.mark.slow
def test_a_dump_has_events_in_every_state(site: PostgreSQL, broker: Broker, queue: str) -> None:
    """The other server has lower transaction numbers than those in the tables."""
    site.server.execute(TRANSACTIONS)
    estate = StoredData(site, broker, queue)
    broker.publish(waiting := new_queue(), messages(3), 0, 30)
    dump = run_program("pg_dump", site.server.address(site.database))
    with Postgres() as other:
        other.create_role(site.database)
        other.create(site.database)
        run_program("psql", "--quiet", "--set=ON_ERROR_STOP=1", other.address(site.database), stdin=dump)
        restored = Site()
        restored.url = other.address(site.database, site.database)
        estate.site = restored
        estate.check(restored.broker())
        restored.consumer().take(waiting, 1)
        figures = restored.broker().figures(waiting)
        assert (figures.ready, figures.in_hand) == (2, 1)
        restored.close()  # its consumer would take the next events
        restored.broker().purge(queue)
        _late_ones_come(restored, queue)
        restored.end()


def _late_ones_come(site: Site, queue: str) -> None:
    """An event whose transaction ends after later ones were consumed."""
    with psycopg.connect(site.url) as slow:
        slow.execute("INSERT INTO postroom.events (lane, id, body) VALUES (%s, 'late', '{}')", (queue,))
        site.broker().publish(queue, sent := messages(3), 0, 30)
        consumer = site.consumer()
        assert ids(consumer.take(queue, 3, prefetch=10)) == ids(sent)
        slow.commit()
        assert ids(consumer.next(queue, 1)) == ["late"]


@pytest.mark.slow
def test_a_replica_that_lacks_the_last_events_takes_over(queue: str) -> None:
    """It gives numbers to new events that the primary gave to others. A consumer that still holds those must not
    acknowledge the new ones with them."""
    with Postgres() as primary, Replica(primary) as replica:
        site = PostgreSQL(primary)
        site.url = site.url.replace(f":{primary.port}", f":{primary.port},127.0.0.1:{replica.port}")
        broker, consumer = site.broker(), site.consumer()
        broker.publish(queue, kept := messages(4), 0, 30)
        held = consumer.take(queue, 2, prefetch=100)
        eventually(lambda: _events(replica, site) == 4, "the replica has them")
        replica.cut_off()
        broker.publish(queue, messages(5), 0, 30)
        held += consumer.next(queue, 7)
        primary.kill()
        replica.promote()
        consumer.wait_regained()
        broker.publish(queue, fresh := [message(number) for number in range(5)], 0, 30)
        consumer.ack(held)
        deliveries = consumer.next(queue, 9)
        assert sorted(ids(deliveries)) == sorted(ids([*kept, *fresh]))
        consumer.ack(deliveries[1:])
        eventually(lambda: broker.figures(queue).in_hand == 1, "all others are done")
        site.close()


@pytest.mark.slow
def test_the_documented_move_by_a_dump_keeps_all_events(site: PostgreSQL, queue: str) -> None:
    """The old server has seen more transactions than the new one, and one event is committed after a later one."""
    with Postgres(epoch=1) as server:
        server.create(moved := new_queue())  # Under another name, it would count as a copy.
        old = Site()
        old.url = server.address(moved)
        broker, consumer = old.broker(), old.consumer()
        with psycopg.connect(old.url) as slow:
            slow.execute("INSERT INTO postroom.events (lane, id, body) VALUES (%s, 'late', '{}')", (queue,))
            broker.publish(queue, sent := messages(3), 0, 30)
            consumer.take(queue, 1)
        server.execute(f'ALTER DATABASE "{moved}" SET default_transaction_read_only = on')
        server.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            f" WHERE datname = '{moved}' AND pid <> pg_backend_pid()"
        )
        consumer.wait_lost()
        eventually(lambda: "read-only transaction" in server.log(), "it has tried")
        with pytest.raises(NotPublished, match="is read-only"):
            old.broker().publish(queue, messages(1), 0, 3)
        assert any("default_transaction_read_only is on" in finding.what for finding in broker.diagnose())
        assert broker.figures(queue).ready == 4
        assert consumer.rest() == []
        site.server.restore(moved, server.dump(moved))
        old.end()
    new = Site()
    new.url = site.server.address(moved)
    assert new.broker().figures(queue).ready == 4
    new.broker().publish(queue, fresh := messages(2), 0, 30)
    assert ids(new.consumer().take(queue, 6, prefetch=10)) == ["late", *ids(sent), *ids(fresh)]
    new.end()
    site.server.drop(moved)


@pytest.mark.slow
@pytest.mark.parametrize("sequences", ["are set from the rows", "start again"])
def test_a_move_by_logical_replication_keeps_all_events(site: PostgreSQL, queue: str, sequences: str) -> None:
    with Postgres("wal_level=logical", epoch=1) as server:
        server.create(moved := new_queue())  # Under another name, it would count as a copy.
        old = Site()
        old.url = server.address(moved)
        broker, consumer = old.broker(), old.consumer()
        broker.publish(queue, messages(50), 0, 30)
        consumer.ack(consumer.take(queue, 50))
        consumer.close()
        broker.publish(waiting := new_queue(), kept := messages(2), 0, 30)
        broker.publish(waiting, messages(1), 3600, 30)
        old.end()
        site.server.restore(moved, run_program("pg_dump", "--schema-only", old.url).encode())
        server.execute("CREATE PUBLICATION everything FOR ALL TABLES", moved)
        site.server.execute(f"CREATE SUBSCRIPTION moving CONNECTION '{old.url}' PUBLICATION everything", moved)
        copied = "SELECT bool_and(srsubstate IN ('s', 'r')) FROM pg_subscription_rel"
        eventually(lambda: site.server.value(copied, moved), site.server.log)
        site.server.execute("DROP SUBSCRIPTION moving", moved)
    if sequences == "are set from the rows":
        site.server.restart_sequences(moved, after_rows=True)
    new = Site()
    new.url = site.server.address(moved)
    behind = [finding.remedy for finding in new.broker().diagnose() if "is behind its table" in finding.what]
    if sequences == "start again":
        assert any(mend.startswith("SELECT setval('postroom.events_seq_seq', ") for mend in behind)
    broker, consumer = new.broker(), new.consumer()
    broker.publish(queue, fresh := messages(3), 0, 30)
    broker.publish(waiting, more := messages(1), 0, 30)
    broker.publish(waiting, messages(1), 3600, 30)
    assert ids(consumer.take(queue, 3)) == ids(fresh)
    assert ids(consumer.take(waiting, 3)) == ids([*kept, *more])
    assert broker.figures(waiting).delayed == 2
    new.end()
    site.server.drop(moved)


def _events(server: Postgres, site: PostgreSQL) -> int:
    with psycopg.connect(server.address(site.database)) as connection:
        ((count,),) = connection.execute("SELECT count(*) FROM postroom.events").fetchall()
    return int(count)
