"""Questions to RabbitMQ share their connections."""

from contextlib import closing

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from postroom.brokers.rabbitmq import broker as rabbitmq
from postroom.brokers.rabbitmq.address import parse
from postroom.extensions.locate import locate


@pytest.mark.medium
def test_polling_a_status_opens_no_connection(rabbit_vhost, monkeypatch):
    opened, real_connect = [], rabbitmq.connect

    def counting(address, password, name, check_node):
        if address == parse(rabbit_vhost):  # A broker of an earlier test may be reconnecting in the background.
            opened.append(name)
        return real_connect(address, password, name, check_node)

    monkeypatch.setattr(rabbitmq, "connect", counting)
    with closing(connect(rabbit_vhost)) as broker:
        broker.declare("exports")
        broker.add_dead("exports", [Message("buried", b"1", {}, 1.0)])
        locate(broker, "exports", new_id())
        assert opened
        opened.clear()
        assert {locate(broker, "exports", new_id()).state for _ in range(5)} == {"unknown"}
        assert locate(broker, "exports", "buried").outcome == "failed"
    assert opened == []
