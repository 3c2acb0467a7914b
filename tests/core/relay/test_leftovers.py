"""Tests which leftover events a worker forwards from the outbox."""

from postroom import Queue, queue_json_publish, queue_json_publish_many
from postroom.core.relay.drain import Attempts
from postroom.core.relay.leftovers import forward_leftovers
from postroom.core.relay.sources import OutboxSource

from .conftest import opened


def look(database):
    """Forwards as a worker does. It must use one connection, and close it."""
    events = []

    def open_outbox():
        outbox = opened(database)
        close = outbox.close
        events.append("open")
        outbox.close = lambda: (events.append("close"), close())
        return outbox

    list(forward_leftovers(OutboxSource("shop", open_outbox), "worker", Attempts()))
    assert events == ["open", "close"]


def test_one_look_forwards_every_queue_and_closes_its_connection(database, outbox, session, broker, jobs):
    Queue("others", int)
    queue_json_publish_many("jobs", range(1200), connection=session)
    queue_json_publish("others", 1, connection=session)
    session.commit()
    look(database)
    assert (broker.figures("jobs").ready, broker.figures("others").ready) == (1200, 1)
    assert outbox.queues() == []
    assert outbox.relays() == 1


def test_a_worker_does_not_wait_for_a_queue_that_another_process_forwards(database, outbox, session, broker, jobs):
    queue_json_publish("jobs", 1, connection=session)
    session.commit()
    with outbox.locked("jobs", True, 60):
        look(database)
    assert broker.figures("jobs").ready == 0


def test_a_database_without_the_tables_causes_no_warning(database, broker, caplog):
    look(database)
    assert caplog.text == ""
