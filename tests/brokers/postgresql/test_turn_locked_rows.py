"""A row that another transaction has locked holds up only its own event, which goes on when the lock ends."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psycopg
import pytest

from postroom.base.wire import headers as h
from postroom.brokers.postgresql import open_transactions, poll, session_thread, turn
from postroom.brokers.session import Delivery
from postroom.extensions.results import results
from postroom.extensions.results.states import ResultState
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.site import PooledPostgreSQL, PostgreSQL, ids, message, messages, new_queue
from tests.cleaning import delete_expired_results

pytestmark = pytest.mark.postgres

SOON = 8.0
"""Seconds that are less than any timeout after which a session gives up a blocked statement."""


class Scene:
    """A consumer of two queues with a prefetch of 1, and another transaction that locks rows."""

    def __init__(self, site: PostgreSQL, other: psycopg.Connection, pool: ThreadPoolExecutor) -> None:
        self.site, self.other, self.pool = site, other, pool
        self.queue, self.second = new_queue(), new_queue()
        self.broker = site.broker()
        self.broker.declare(self.queue)
        self.consumer = site.consumer()
        self.consumer.subscribe(self.second, 1)

    def sql(self, statement: str) -> None:
        self.site.server.execute(statement, self.site.database)

    def count(self, rows: str) -> int:
        return self.site.server.value(f"SELECT count(*) FROM postroom.{rows}", self.site.database)

    def lock(self, rows: str) -> None:
        assert self.other.execute(f"SELECT FROM postroom.{rows} FOR UPDATE").rowcount

    def delivery(self) -> Delivery:
        self.broker.publish(self.queue, messages(1), 0, 30)
        return self.consumer.take(self.queue, 1, timeout=SOON)[0]

    def locked_delivery(self) -> Delivery:
        self.broker.publish(self.queue, messages(1), 0, 30)
        self.lock("events")
        return self.consumer.take(self.queue, 1, timeout=SOON)[0]

    def others_go_on(self) -> None:
        for queue in (self.queue, self.second):
            for delay in (0, 0.05):
                self.broker.publish(queue, sent := messages(1), delay, SOON)
                delivered = self.consumer.take(queue, 1, timeout=SOON)
                assert ids(delivered) == ids(sent)
                self.consumer.ack(delivered)
                eventually(lambda: not self.count(f"events WHERE id = '{sent[0].id}'"), "it is acknowledged", SOON)


Ended = Callable[[], object]
"""Returns whether the work that the lock has held up is done."""


def delayed_event(scene: Scene) -> Ended:
    scene.broker.publish(scene.queue, sent := messages(1), 1, 30)
    scene.lock("delayed")
    eventually(lambda: not scene.broker.peek_delayed(scene.queue, 1), "it is due")
    return lambda: ids(scene.consumer.rest()) == ids(sent)


def acknowledged_event(scene: Scene) -> Ended:
    scene.consumer.ack([scene.locked_delivery()])
    return lambda: not scene.count("events") and not scene.count("claims")


def event_that_is_cancelled_early(scene: Scene) -> Ended:
    delivery = scene.locked_delivery()
    scene.other.execute(
        "INSERT INTO postroom.cancellations (event, published, lane, id, how)"
        " SELECT seq, published, lane, id, 'unstarted' FROM postroom.events"
    )
    scene.other.execute("SET CONSTRAINTS ALL IMMEDIATE")
    scene.consumer.ack([delivery])
    return lambda: not scene.count("events") and not scene.count("claims")


def event_that_is_acknowledged_while_its_neighbour_goes_back(scene: Scene) -> Ended:
    scene.broker.publish(scene.queue, sent := messages(2), 0, 30)
    scene.lock(f"events WHERE id = '{sent[0].id}'")
    first, second = scene.consumer.take(scene.queue, 2)
    scene.consumer.subscribe(scene.queue, 100)  # so that the acknowledgement waits for the next command
    scene.consumer.ack([first])
    scene.consumer.give_back([second])
    scene.consumer.ack(scene.consumer.next(scene.queue, 1, SOON))
    assert scene.count(f"claims WHERE {first.tag} = ANY (seqs)") == 1
    return lambda: not scene.count("events") and not scene.count("claims")


def retried_event(scene: Scene) -> Ended:
    retry = scene.pool.submit(scene.consumer.reschedule, scene.locked_delivery(), {}, 3600)
    return lambda: retry.done() and retry.result() and scene.count("delayed") == 1


def requeued_event(scene: Scene) -> Ended:
    retry = scene.pool.submit(scene.consumer.reschedule, delivery := scene.locked_delivery(), {}, 0)
    return lambda: retry.done() and retry.result() and ids(scene.consumer.rest()) == ids([delivery])


def buried_event(scene: Scene) -> Ended:
    burial = scene.pool.submit(scene.consumer.bury, scene.locked_delivery(), {})
    return lambda: burial.done() and burial.result() and scene.count("dead") == 1


def noted_event(scene: Scene) -> Ended:
    delivery = scene.locked_delivery()
    assert not scene.pool.submit(scene.consumer.note_and_give_back, delivery, {h.ATTEMPTS: 1}).result(SOON)
    scene.consumer.ack(scene.consumer.next(scene.queue, 1, SOON))
    return lambda: not scene.count("events")


def event_with_a_key(scene: Scene) -> Ended:
    """The next event of its key stays too, so that the locked one cannot be the last to run after a restart."""
    ordered = new_queue()
    sent = [message(0, **{h.KEY: key}) for key in "aab"]
    scene.broker.publish(ordered, sent, 0, 30)
    scene.lock(f"events WHERE id = '{sent[0].id}'")
    scene.consumer.subscribe_ordered(ordered, 10)
    delivered = {each.message.id: each for each in scene.consumer.next(ordered, 3)}
    for each in sent:
        scene.consumer.ack([delivered[each.id]])
    eventually(lambda: not scene.count(f"events WHERE id = '{sent[2].id}'"), "the other key goes on", SOON)
    assert scene.count("events") == 2
    return lambda: not scene.count("events") and not scene.broker.figures(ordered).in_hand


def dead_letter(scene: Scene) -> Ended:
    scene.broker.add_dead(scene.queue, messages(1))
    scene.other.execute("DELETE FROM postroom.dead")
    assert scene.consumer.bury(scene.delivery(), {})
    return lambda: scene.count("dead") == 1


def changed_queue(scene: Scene) -> Ended:
    scene.other.execute("UPDATE postroom.queues SET paused = true WHERE name = %s", [scene.queue])
    return lambda: scene.broker.figures(scene.queue).paused


def expired(table: str, insert: str, scene: Scene) -> Ended:
    """A session deletes expired rows when it starts."""
    scene.consumer.close()
    scene.sql(insert)
    scene.lock(table)
    scene.consumer = scene.site.consumer()

    def deleted() -> bool:
        scene.site.consumer().subscribe(scene.second, 1)
        return not scene.count(table)

    return lambda: not scene.other.info.transaction_status and deleted()


def question(scene: Scene) -> Ended:
    """Its session would delete it before it could be locked, if it had that session's id from the start."""
    scene.sql("INSERT INTO postroom.questions (session, expires, asker) VALUES (0, 1e12, '')")
    scene.other.execute("SELECT FROM postroom.questions FOR KEY SHARE")
    scene.sql("UPDATE postroom.questions SET session = (SELECT id FROM postroom.sessions)")
    return lambda: not scene.count("questions")


def result(scene: Scene) -> Ended:
    assert scene.broker.results is not None
    stored = results.Results(scene.broker.results, scene.queue)
    stored.set_own("locked", ResultState.DONE, "", b"1")
    stored.set_own("expired", ResultState.DONE, "", b"1")
    scene.sql("UPDATE postroom.results SET expires = 1 WHERE event = 'expired'")
    scene.lock("results")
    change = scene.pool.submit(stored.set_own, "locked", ResultState.DONE, "", b"2")
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
    eventually(lambda: scene.site.server.value(waiting, scene.site.database), "the change has met the lock")
    scene.pool.submit(stored.set_own, "other", ResultState.DONE, "", b"3").result(SOON)
    scene.pool.submit(delete_expired_results, stored.table).result(SOON)
    return lambda: change.done() and scene.count("results WHERE body = '2'") == 1


OLD_ENTRIES = """
INSERT INTO postroom.entries (stream, published, body) SELECT 'postroom.old', 1, '' FROM generate_series(1, 101)
"""
ROWS: dict[str, Callable[[Scene], Ended]] = {
    **{
        each.__name__: each
        for each in (
            delayed_event,
            acknowledged_event,
            event_that_is_cancelled_early,
            event_that_is_acknowledged_while_its_neighbour_goes_back,
            retried_event,
            requeued_event,
            buried_event,
            noted_event,
            event_with_a_key,
            dead_letter,
            changed_queue,
            question,
            result,
        )
    },
    "expired_reply": partial(
        expired, "replies", "INSERT INTO postroom.replies (expires, caller, id, body) VALUES (1, '', '', '')"
    ),
    "expired_question": partial(
        expired, "questions", "INSERT INTO postroom.questions (session, expires, asker) VALUES (0, 1, '')"
    ),
    "expired_entry": partial(expired, "entries WHERE seq = 1", OLD_ENTRIES),
}


@pytest.fixture
def scene(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    monkeypatch.setattr(poll, "POLL_INTERVAL", 0.2)
    monkeypatch.setattr(session_thread, "RESUME_INTERVAL", 0.2)
    pooled = getattr(request, "param", "") == "pooled"
    site = PooledPostgreSQL(request.getfixturevalue("bouncer")) if pooled else request.getfixturevalue("site")
    with ThreadPoolExecutor() as pool, psycopg.connect(site.server.address(site.database)) as other:
        yield Scene(site, other, pool)
    if pooled:
        site.end()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scene", "row"),
    [*(("direct", row) for row in ROWS), ("pooled", "buried_event"), ("pooled", "event_with_a_key")],
    indirect=["scene"],
)
def test_a_locked_row_holds_up_only_its_own_event(scene: Scene, row: str, monkeypatch: pytest.MonkeyPatch) -> None:
    has_ended = ROWS[row](scene)
    scene.others_go_on()

    rounds: list[float] = []
    work = session_thread.PostgreSQLThread._work
    monkeypatch.setattr(
        session_thread.PostgreSQLThread, "_work", lambda thread: (rounds.append(time.monotonic()), work(thread))
    )
    eventually(lambda: len(rounds) > 8, "the session keeps working")
    assert rounds[8] - rounds[0] > 0.15, "the session is in a busy loop"

    assert not has_ended()
    scene.other.commit()
    eventually(has_ended, "it goes on after the lock has ended")


@pytest.mark.medium
def test_too_many_postponed_events_stop_only_their_queue(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(turn, "MAX_POSTPONED", 1)
    scene.broker.publish(scene.queue, messages(5), 0, 30)
    scene.lock("events")
    scene.consumer.ack(scene.consumer.take(scene.queue, 1))
    eventually(lambda: "has locked the row of a finished job" in caplog.text, "it is postponed")
    scene.consumer.subscribe(scene.queue, 10)
    scene.broker.publish(scene.second, messages(1), 0, 30)
    scene.consumer.next(scene.second, 1, SOON)
    assert scene.broker.figures(scene.queue).ready >= 3  # the turn that has met the lock may have claimed one
    scene.other.commit()
    scene.consumer.next(scene.queue, 4)


@pytest.mark.medium
def test_a_postponed_burial_fails_with_the_connection(scene: Scene, caplog: pytest.LogCaptureFixture) -> None:
    burial = scene.pool.submit(scene.consumer.bury, delivery := scene.locked_delivery(), {})
    eventually(lambda: "has locked the row of a finished job" in caplog.text, "it is postponed")
    scene.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'postroom: %'")
    assert burial.result(TIMEOUT) is False
    assert ids(scene.consumer.next(scene.queue, 1)) == ids([delivery])


@pytest.mark.medium
@pytest.mark.parametrize("table", ["sessions", "claims", "positions", "subscriptions"])
def test_whoever_locks_a_row_that_consumers_share_is_named(
    scene: Scene, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_transactions, "LONG_WAIT", 0.2)
    delivery = scene.delivery()
    scene.lock(table)
    scene.consumer.ack([delivery])
    scene.broker.publish(scene.queue, messages(1), 0, 30)
    if table == "subscriptions":
        scene.consumer.unsubscribe(scene.queue)
    remedy = f"SELECT pg_terminate_backend({scene.other.info.backend_pid})"
    eventually(lambda: [each.remedy for each in scene.broker.hazards()] == [remedy], scene.broker.hazards, SOON)
