"""``purge_queue`` on a queue that another program has created in RabbitMQ."""

import pika
import pytest

from postroom.base.wire.message import new_id
from tests.project import Project


@pytest.mark.rabbitmq
@pytest.mark.slow
def test_an_undeclared_queue_is_purged_but_no_part_of_another_queue(tmp_path, rabbit_node):
    project = Project(tmp_path, rabbit_node.add_vhost(new_id()))
    parts = ["mail.16.3", "mail.dead", "postroom.urgent.mail", "other:mail"]
    with pika.BlockingConnection(pika.URLParameters(project.broker)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for name in ("notify_tornado", *parts):
            channel.queue_declare(name, durable=True)
            channel.basic_publish("", name, b"{}")
        assert 'Queue("notify_tornado")' in project.command("purge_queue", "notify_tornado", "--remove").err
        assert project.ok("purge_queue", "notify_tornado", "--yes") == "1 job of notify_tornado deleted\n"
        assert channel.queue_declare("notify_tornado", durable=True).method.message_count == 0
        for name in parts:
            assert project.command("purge_queue", name, "--yes").status == 1
            assert channel.queue_declare(name, durable=True).method.message_count == 1
    assert "there is no queue" in project.command("purge_queue", "notify_typo", "--yes").err
