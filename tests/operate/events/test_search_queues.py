"""A search always reads small queues, in few statements."""

import random
import time
from collections import Counter
from contextlib import closing

import pytest

from postroom import Queue
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.states import EventState
from postroom.brokers.connect import connect
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.search import search_events
from testbed.postgres_proxy import PostgresProxy
from testbed.waiting import TIMEOUT

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("own_registry")]

STATES = (EventState.READY, EventState.DELAYED, EventState.DEAD)


def order(headers=()):
    return Message(new_id(), b'{"order": 4711}', dict(headers), time.time())


def fill_each_state(broker, queue):
    broker.publish(queue, [order()], 0, TIMEOUT)
    broker.publish(queue, [order()], 3600, TIMEOUT)
    broker.add_dead(queue, [order()])


def test_a_small_queue_is_read_although_the_time_is_over(project, request):
    is_shared = project.broker.startswith("amqp")  # The delayed events of other tests would count too.
    with closing(connect(request.getfixturevalue("rabbit_vhost") if is_shared else project.broker)) as broker:
        fill_each_state(broker, "orders")
        result = search_events(broker, SearchQuery("4711", "orders", STATES), 9, seconds=0)
    assert (result.counts, result.gaps) == (dict.fromkeys(STATES, 1), [])


def test_the_delayed_jobs_of_many_queues_are_all_found_or_named_in_one_gap(project, request):
    is_shared = project.broker.startswith("amqp")
    with closing(connect(request.getfixturevalue("rabbit_vhost") if is_shared else project.broker)) as broker:
        queues = [f"orders-{number}" for number in range(5)]
        for queue in queues:
            Queue(queue, dict)  # RabbitMQ does not list its queues.
            broker.publish(queue, [order() for _ in range(101)], 3600, TIMEOUT)
        query = SearchQuery("4711", states=(EventState.DELAYED,))
        result = search_events(broker, query, 999, TIMEOUT)
        assert Counter(hit.queue for hit in result.hits) == dict.fromkeys(queues, 101)
        result = search_events(broker, query, 999, seconds=0)
    assert result.timed_out
    assert result.gaps == [
        "The delayed jobs of orders-0, orders-1, orders-2 and 2 more queues were not searched: the time ran out."
    ]


@pytest.mark.postgres
@pytest.mark.parametrize("project", ["postgresql"], indirect=True)
def test_more_small_queues_take_no_more_statements(project, postgres_server):
    with PostgresProxy(postgres_server.port) as proxy, closing(connect(proxy.through(project.broker))) as broker:
        broker.queues()
        with closing(connect(project.broker)) as publisher:
            for number in range(25):
                fill_each_state(publisher, f"orders-{number}")
        proxy.take()
        result = search_events(broker, SearchQuery("4711", states=STATES), 9, TIMEOUT)
        assert result.counts == dict.fromkeys(STATES, 25)
        assert sum(len(trip.statements) for trip in proxy.take()) <= 8


@pytest.mark.parametrize("project", ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)], indirect=True)
def test_queues_that_are_read_together_are_complete_or_left_out(project):
    generator = random.Random(1)
    queues = [f"orders-{number}" for number in range(12)]
    kinds = [{}, {h.URGENT: True}, {h.KEY: "a"}, {h.KEY: "b", h.NOT_BEFORE: time.time() + 3600}]
    with closing(connect(project.broker)) as broker:
        for size, queue in enumerate(queues):
            for _ in range(size):
                broker.publish(queue, [order(generator.choice(kinds))], generator.choice([0, 0, 1e-6, 3600]), TIMEOUT)
                broker.add_dead(queue, [order()])
        for state in STATES:
            events_by_queue = broker.read_small_queues(queues, state, limit=3)
            assert set(queues[:4]) <= events_by_queue.keys() < set(queues)
            for queue, events in events_by_queue.items():
                browsed = []
                broker.browse(queue, state, browsed.append)
                assert [event.message for event in events] == [event.message for event in browsed]


@pytest.mark.parametrize("project", ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)], indirect=True)
def test_the_database_skips_most_events_that_are_not_children(project):
    parent_ids = [new_id(), 'the "Z\xfcrich" order\\7', "\u8ba2\u5355"]
    with closing(connect(project.broker)) as broker:

        def batch():
            children = [order({h.PARENT: f"imports {parent_id}"}) for parent_id in parent_ids]
            return [*(order() for _ in range(600)), *children, order({h.PARENT: f"imports {parent_ids[0]}-2"})]

        broker.publish("orders", batch(), 0, TIMEOUT)
        broker.publish("orders", batch(), 3600, TIMEOUT)
        broker.add_dead("orders", batch())
        for parent_id in parent_ids:
            result = search_events(broker, SearchQuery(parent=parent_id, states=STATES), 9, TIMEOUT)
            assert result.counts == dict.fromkeys(STATES, 1)
        for state in STATES:
            visited = []
            broker.browse_for_children("orders", new_id(), state, visited.append)
            assert 0 < len(visited) < 10, "a few others are visited, so that a search can keep its deadline"
