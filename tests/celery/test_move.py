"""Moving the tasks that wait in Celery's own queues of RabbitMQ."""

import pytest
from celery import Celery, chain
from kombu import Consumer

from testbed.waiting import TIMEOUT

from .caller import calling

pytestmark = pytest.mark.rabbitmq


@pytest.mark.slow
def test_tasks_move_with_their_countdowns_and_canvas(rabbit_node, tmp_path):
    url = rabbit_node.add_vhost(tmp_path.name)
    old = Celery(broker=url, set_as_current=False)
    old.conf.broker_transport_options = {"confirm_publish": True}
    with calling(tmp_path, f"sqlite:///{tmp_path}/postroom.db") as caller, old:
        later = old.send_task("record", ["later"], countdown=3600)
        old.send_task("record", ["compressed"], compression="gzip")
        chain(old.signature("record", ["first"]), old.signature("record", ["second"]), app=old).delay()
        with old.producer_or_acquire() as producer:
            producer.publish({"no": "task"}, routing_key="celery")

        with old.connection_for_read() as connection, Consumer(connection, [old.amqp.queues["celery"]]):
            refused = caller.command("move", "--from-celery", url)
            assert refused.wait(TIMEOUT) == 1
            assert "workers still run (celery)" in caller.log(refused)

        moved = caller.command("move", "--from-celery", url)
        assert moved.wait(TIMEOUT) == 1
        assert "celery.celery: 3 tasks moved" in caller.log(moved)
        assert "still has 1 message in celery" in caller.log(moved)
        caller.until(lambda: rabbit_length(old) == 1)

        caller.command("process_queue", "--queue", "celery.celery")
        caller.until(lambda: sorted(caller.ran()) == ["compressed", "first", "second"])
        assert [event.id for _, event in caller.broker.peek_delayed("celery.celery", 9)] == [later.id]


def rabbit_length(app):
    with app.connection_for_read() as connection:
        return connection.default_channel.queue_declare("celery", passive=True).message_count
