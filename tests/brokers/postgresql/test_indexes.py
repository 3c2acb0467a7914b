"""The upgrade that adds the indexes by id blocks no publisher."""

import threading

import psycopg
import pytest

from postroom.brokers.postgresql import schema
from testbed.waiting import eventually
from tests.brokers.conformance.site import ids, messages

pytestmark = pytest.mark.postgres


def downgrade(site):
    site.server.execute("DROP INDEX postroom.events_by_id, postroom.dead_by_id", site.database)
    site.server.execute("UPDATE postroom.version SET number = 4", site.database)


def remedies(broker):
    return [finding.remedy for finding in broker.diagnose() if "CONCURRENTLY" in finding.remedy]


def test_a_worker_builds_the_index_that_a_long_transaction_has_kept_from_the_upgrade(site, queue):
    site.broker().publish(queue, sent := messages(1), 0, 30)
    downgrade(site)
    broker = site.broker()
    building = "SELECT count(*) FROM pg_stat_progress_create_index WHERE datname = current_database()"
    with psycopg.connect(site.server.address(site.database)) as application:
        application.execute("INSERT INTO postroom.events (lane, body) VALUES ('other', '')")
        broker.publish(queue, more := messages(1), 0, 30)
        assert len(remedies(broker)) == 1
        consumer = site.consumer()
        assert "postroom-indexes" in [thread.name for thread in threading.enumerate()]
        eventually(lambda: site.server.value(building, site.database), "the build has begun")
        broker.publish(queue, last := messages(1), 0, 30)
        assert broker.find(queue, sent[0].id) is not None
        assert ids(consumer.take(queue, 3)) == ids(sent + more + last)
    eventually(lambda: not remedies(broker), "the index is built")


@pytest.mark.medium
def test_doctor_says_how_to_build_the_index_of_a_large_table(site, queue, monkeypatch):
    site.broker().publish(queue, messages(1), 0, 30)
    downgrade(site)
    monkeypatch.setattr(schema, "SMALL_TABLE", 0)
    broker = site.broker()
    broker.publish(queue, messages(1), 0, 30)
    (remedy,) = remedies(broker)
    for statement in remedy.rpartition(":")[2].split(";"):
        site.server.execute(statement, site.database)
    assert not remedies(broker)
