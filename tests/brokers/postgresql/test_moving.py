"""A database that moves to another server keeps its queues."""

import subprocess

import psycopg
import pytest
from tests.brokers.conformance.site import PostgreSQL, Site, ids, message, messages, new_queue
from tests.brokers.conformance.test_promises_restart import Estate
from tests.postgres import Postgres, Replica, programs
from tests.waiting import eventually

from postroom.brokers.base import Broker

pytestmark = pytest.mark.postgres

TRANSACTIONS = """
CREATE TEMP TABLE numbers (number int);
DO $$ BEGIN
    FOR number IN 1..20000 LOOP
        BEGIN INSERT INTO numbers VALUES (number); EXCEPTION WHEN division_by_zero THEN NULL; END;
    END LOOP;
END $$
"""
"""Each is a subtransaction with a number of its own."""


def test_a_dump_has_events_in_every_state(site: PostgreSQL, broker: Broker, queue: str) -> None:
    """The other server has lower transaction numbers than those in the tables."""
    site.server.execute(TRANSACTIONS)
    estate = Estate(site, broker, queue)
    broker.publish(waiting := new_queue(), messages(3), 0, 30)
    dump = _run("pg_dump", site.server.address(site.database))
    with Postgres() as other:
        other.create_role(site.database)
        other.create(site.database)
        _run("psql", "--quiet", "--set=ON_ERROR_STOP=1", other.address(site.database), stdin=dump)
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
        got = consumer.next(queue, 9)
        assert sorted(ids(got)) == sorted(ids([*kept, *fresh]))
        consumer.ack(got[1:])
        eventually(lambda: broker.figures(queue).in_hand == 1, "all others are done")
        site.close()


def _events(server: Postgres, site: PostgreSQL) -> int:
    with psycopg.connect(server.address(site.database)) as connection:
        ((count,),) = connection.execute("SELECT count(*) FROM postroom.events").fetchall()
    return int(count)


def _run(program: str, *arguments: str, stdin: str = "") -> str:
    """One of the server's own programs; its output."""
    folder = programs()
    assert folder is not None
    done = subprocess.run([folder / program, *arguments], input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout
