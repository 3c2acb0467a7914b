"""Runs the example of the page that explains the claim."""

import doctest
from collections import defaultdict

import psycopg
import pytest

from postroom.base.policy.key_rules import KeyRules
from postroom.base.wire.message import Message
from testbed.waiting import eventually
from tests.docs.pages import ROOT, blocks

pytestmark = [pytest.mark.postgres, pytest.mark.medium]

PAGE = ROOT / "src/postroom/brokers/postgresql/README.md"


class Example:
    """The functions that the example calls. A session subscribes only until it has the events that it asks for."""

    def __init__(self, site, queue, connection):
        self._site = site
        self._queue = queue
        self._connection = connection
        self._broker = site.broker()
        self._sessions = defaultdict(site.consumer)
        self._held = defaultdict(dict)

    def publish(self, *numbers):
        self._broker.publish(self._queue, [Message(str(number), b"{}", {}, 0.0) for number in numbers], 0, 30)

    def publish_without_commit(self, number):
        insert = "INSERT INTO postroom.events (lane, id, body) VALUES (%s, %s, '')"
        self._connection.execute(insert, (self._queue, str(number)))
        return self._connection

    def claim(self, session, limit):
        self._sessions[session].subscribe(self._queue, len(self._held[session]) + limit)
        return self._receive(session, limit)

    def claim_from_lines(self, session, limit):
        self._sessions[session].subscribe_keyed(self._queue, limit, KeyRules(fair=True))
        return self._receive(session, limit)

    def give_back(self, session, number):
        in_hand = self._broker.figures(self._queue).in_hand
        self._sessions[session].give_back([self._held[session].pop(number)])
        eventually(lambda: self._broker.figures(self._queue).in_hand < in_hand, "the event is returned")

    def leave(self, session):
        self._sessions[session].close()

    def position(self):
        query = f"SELECT seq FROM postroom.positions WHERE lane = '{self._queue}'"
        return self._site.server.value(query, self._site.database)

    def _receive(self, session, count):
        deliveries = self._sessions[session].next(self._queue, count)
        self._sessions[session].unsubscribe(self._queue)
        eventually(lambda: not self._broker.figures(self._queue).consumers, "the session has unsubscribed")
        received = {int(delivery.message.id): delivery for delivery in deliveries}
        self._held[session] |= received
        return list(received)


def test_the_example_of_the_readme_passes_as_a_doctest(site, queue):
    text = "\n".join(block.text for block in blocks(PAGE))
    with psycopg.connect(site.server.address(site.database)) as connection:
        example = Example(site, queue, connection)
        functions = {name: getattr(example, name) for name in dir(example) if not name.startswith("_")}
        results = doctest.DocTestRunner().run(
            doctest.DocTestParser().get_doctest(text, functions, PAGE.name, None, 0)
        )
    assert results.attempted > 0
    assert results.failed == 0
