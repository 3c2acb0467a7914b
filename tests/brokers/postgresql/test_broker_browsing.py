"""What the commands see of queues that are large, or that other programs have filled."""

import threading
import time
from collections.abc import Callable, Iterator

import psycopg
import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from testbed.waiting import eventually
from tests.brokers.conformance.site import PostgreSQL, ids, message, messages

pytestmark = pytest.mark.postgres

Insert = Callable[..., None]


@pytest.fixture
def insert(site: PostgreSQL, broker: Broker) -> Iterator[Insert]:
    """Inserts so many events into a lane, as another program may do."""
    broker.queues()  # makes the tables
    with psycopg.connect(site.server.address(site.database), autocommit=True) as connection:

        def insert(table: str, lane: str, count: int, more: str = "", values: str = "") -> None:
            connection.execute(
                f"INSERT INTO postroom.{table} ({'queue' if table == 'dead' else 'lane'}, id, body {more})"
                f" SELECT %s, number, 'null' {values} FROM generate_series(1, {count}) number",
                (lane,),
            )

        yield insert


@pytest.mark.slow
def test_large_numbers_are_estimated(broker: Broker, queue: str, insert: Insert) -> None:
    other = queue + ".other"
    insert("events", queue, 20_000)
    for _ in range(5):
        insert("events", other, 6_000)
        insert("events", f"{queue}#3", 3_000)
    insert("delayed", queue, 30_000, ", due, published", ", 2e9 + number %% 3, 1")
    insert("delayed", other, 5_000, ", due, published", ", 1, 1")
    insert("dead", queue, 15_000, ", published", ", 1")
    figures = broker.all_figures([queue, other])
    own_figures, others = figures[queue], figures[other]
    assert own_figures.ready == pytest.approx(35_000, rel=0.05)
    assert own_figures.delayed == broker.delayed() == pytest.approx(30_000, rel=0.05)
    assert own_figures.dead == pytest.approx(15_000, rel=0.05)
    assert others.ready == pytest.approx(35_000, rel=0.05)
    assert (others.delayed, others.dead) == (0, 0)


def test_queues_that_nobody_has_declared_are_listed(broker: Broker, queue: str, insert: Insert) -> None:
    names = ["a", "a-b", "a.b", "a0", "b", "z_z"]
    for name in names[::2]:
        broker.declare(name)
    for name in names[1::2]:
        insert("events", name, 2)
        insert("events", f"{name}#7", 2)
    insert("events", "c#1", 1)
    insert("delayed", "d", 1, ", due, published", ", 2e9, 1")
    assert broker.queues() == sorted([*names, "c", "d"])


@pytest.mark.medium
def test_purge_and_cancel_work_beside_an_open_transaction(site: PostgreSQL, broker: Broker, queue: str) -> None:
    """It sees all rows that are deleted meanwhile, so they stay in the tables."""
    broker.publish(queue, messages(100), 0, 30)
    with psycopg.connect(site.server.address(site.database)) as report:
        report.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        report.execute("SELECT count(*) FROM postroom.events")
        assert broker.purge(queue) == 100
        broker.publish(queue, sent := messages(5), 0, 30)
        assert broker.figures(queue).ready == 5
        assert ids(broker.peek(queue, 10)) == ids(sent)
        assert broker.cancel(queue, sent[1].id, running=False)
        assert not broker.cancel(queue, sent[1].id, running=False)
        assert broker.purge(queue) == 4
        assert broker.figures(queue).ready == 0
        assert report.execute("SELECT count(*) FROM postroom.events").fetchone() == (100,)


@pytest.mark.medium
def test_an_event_whose_transaction_ends_late_is_seen(site: PostgreSQL, broker: Broker, queue: str) -> None:
    """Its number is lower than those that were handed out meanwhile."""
    broker.publish(queue, messages(1), 0, 30)
    with psycopg.connect(site.server.address(site.database)) as slow:
        slow.execute("INSERT INTO postroom.events (lane, id, body) VALUES (%s, 'late', 'null')", (queue,))
        broker.publish(queue, messages(1), 0, 30)
        assert broker.purge(queue) == 2
    assert broker.figures(queue).ready == 1
    assert ids(broker.peek(queue, 10)) == ["late"]
    assert broker.cancel(queue, "late", running=False)
    assert broker.figures(queue).ready == 0


def test_nul_characters_survive_burial_and_requeueing(broker: Broker, queue: str) -> None:
    letter = message(1, name="a\0b")
    letter.id, letter.body = "one\0", b'"\0"'
    broker.add_dead(queue, [letter])
    kept = broker.dead_letter(queue, "one")
    assert kept is not None
    assert (kept.headers, kept.body) == (letter.headers, letter.body)
    assert broker.sweep_dead(queue, lambda _: SweepAction.REQUEUE)[SweepAction.REQUEUE] == 1
    assert broker.peek(queue, 1)[0].headers["name"] == "a\0b"


@pytest.mark.medium
def test_a_requeued_letter_with_a_key_goes_to_the_events_of_its_key(broker: Broker, queue: str) -> None:
    broker.add_dead(queue, [message(1, **{h.KEY: "ada"}), message(2)])
    broker.publish(queue, sent := [message(3, **{h.KEY: "ada"})], 0, 30)
    broker.sweep_dead(queue, lambda _: SweepAction.REQUEUE)
    moved: list[list[str]] = []
    broker.move_out(queue, lambda events, delay, dead: moved.append([h.key(event.headers) or "" for event in events]))
    assert moved == [[""], ["ada", "ada"]]
    assert len(sent) == 1


@pytest.mark.medium
def test_an_event_is_either_cancelled_or_delivered(site: PostgreSQL, broker: Broker, queue: str) -> None:
    broker.publish(queue, sent := messages(300), 0, 30)
    consumer = site.consumer()
    cancelled: set[str] = set()

    def cancel(events: list[Message]) -> None:
        own_broker = site.broker()
        cancelled.update(event.id for event in events if own_broker.cancel(queue, event.id, running=False))

    threads = [threading.Thread(target=cancel, args=(sent[start::-3],)) for start in (-1, -2, -3)]
    for thread in threads:
        thread.start()
    delivered: set[str] = set()
    consumer.subscribe(queue, 2)
    while len(delivered | cancelled) < len(sent) or any(thread.is_alive() for thread in threads):
        deliveries = consumer.rest()
        consumer.ack(deliveries)
        delivered.update(ids(deliveries))
        time.sleep(0.01)  # the threads meet the consumer half way
    assert not delivered & cancelled
    assert delivered
    assert cancelled


@pytest.mark.slow
def test_each_event_is_delivered_or_purged_or_moved(site: PostgreSQL, broker: Broker, queue: str) -> None:
    published = 0
    delivered: list[str] = []
    moved: list[str] = []
    purged: list[int] = []
    over = threading.Event()

    def repeat(command: Callable[[Broker], object]) -> None:
        own_broker = site.broker()
        while not over.wait(0.05):
            command(own_broker)

    commands: list[Callable[[Broker], object]] = [
        lambda own_broker: purged.append(own_broker.purge(queue)),
        lambda own_broker: own_broker.move_out(queue, lambda events, delay, dead: moved.extend(ids(events))),
    ]
    consumer = site.consumer()
    consumer.subscribe(queue, 50)
    threads = [threading.Thread(target=repeat, args=(command,)) for command in commands]
    for thread in threads:
        thread.start()

    def take() -> None:
        deliveries = consumer.rest()
        consumer.ack(deliveries)
        delivered.extend(ids(deliveries))

    def publish() -> bool:
        nonlocal published
        sent = [message(number, **({h.KEY: f"k{number % 7}"} if number % 3 else {})) for number in range(40)]
        broker.publish(queue, sent, 0, 30)
        published += len(sent)
        take()
        return published >= 1000 and all((delivered, moved, sum(purged)))

    eventually(publish, "each has got some")
    over.set()
    for thread in threads:
        thread.join()

    def empty() -> bool:
        take()
        figures = broker.figures(queue)
        return not (figures.ready or figures.in_hand)

    eventually(empty, "all are gone")
    take()
    assert len(delivered) + len(moved) + sum(purged) == published
    assert len({*delivered, *moved}) == len(delivered) + len(moved)
