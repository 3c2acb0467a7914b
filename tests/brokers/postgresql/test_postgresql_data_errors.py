"""A value that the database refuses fails one change. The session and all other changes go on."""

import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from postroom.brokers.interface.publishing import ValueRefused
from postroom.extensions.results.results import Results
from postroom.extensions.results.states import StepState
from testbed.waiting import eventually
from tests.brokers.conformance.site import Site, ids, letters, message, messages, new_queue

pytestmark = pytest.mark.postgres


@pytest.fixture(params=["postgres_server", "bouncer"])
def latin1(request: pytest.FixtureRequest, postgres_server) -> Iterator[Site]:
    name = new_queue()
    postgres_server.execute(f"CREATE DATABASE \"{name}\" ENCODING 'LATIN1' TEMPLATE template0")
    site = Site()
    site.url = request.getfixturevalue(request.param).address(name)
    yield site
    site.end()
    postgres_server.drop(name)


@pytest.mark.medium
def test_headers_keep_every_character_in_any_encoding(latin1: Site, queue: str) -> None:
    broker, consumer = latin1.broker(), latin1.consumer()
    broker.publish(queue, [message(1, price="5 €")], 0, 30)
    (first,) = consumer.take(queue, 1)
    assert first.message.headers == {"price": "5 €"}
    assert consumer.reschedule(first, {"error": "☃ \0 \udc80"}, 0)
    (second,) = consumer.next(queue, 1)
    assert second.message.headers == {"error": "☃ \0 \udc80"}
    assert consumer.bury(second, {"reason": "🙁"})
    assert [letter.headers for letter in letters(broker, queue)] == [{"reason": "🙁"}]


@pytest.mark.medium
def test_an_event_whose_retry_is_refused_stays_in_hand(latin1: Site, queue: str) -> None:
    """Its id is too large for the index of delayed events. The other changes of the same turn are made."""
    broker, consumer = latin1.broker(), latin1.consumer()
    large, *others = messages(4)
    large.id = secrets.token_hex(10_000)
    broker.publish(queue, [large, *others], 0, 30)
    refused, retried, *done = consumer.take(queue, 4)
    consumer.ack(done)
    with ThreadPoolExecutor(2) as pool:
        first, second = (pool.submit(consumer.reschedule, each, {}, 3600.0) for each in (refused, retried))
    with pytest.raises(ValueRefused, match="larger than PostgreSQL can keep"):
        first.result()
    assert second.result()
    eventually(lambda: broker.figures(queue).in_hand == 1, "the others have left")
    assert consumer.bury(refused, {})
    assert ids(letters(broker, queue)) == [large.id]
    figures = broker.figures(queue)
    assert (figures.ready, figures.in_hand, figures.delayed) == (0, 0, 1)
    broker.publish(queue, more := messages(4), 0, 30)
    assert ids(consumer.next(queue, 4)) == ids(more)


@pytest.mark.medium
def test_a_result_that_is_refused_fails_alone(latin1: Site, queue: str) -> None:
    results = Results(latin1.broker().results, queue)
    steps = ["€" if number == 10 else f"step {number}" for number in range(20)]
    with ThreadPoolExecutor(len(steps)) as pool:
        added = [pool.submit(results.add, "flow", step, 0, StepState.DONE, "", b"1") for step in steps]
    with pytest.raises(ValueRefused, match="cannot keep this text"):
        added.pop(10).result()
    assert all(each.result() for each in added)
    assert len(results.read_steps("flow")) == 19
