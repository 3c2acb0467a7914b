"""Moving the tasks that wait in Celery's own queues of RabbitMQ and Redis."""

import pytest
from celery import Celery, chain
from kombu import Connection, Consumer, Exchange, Queue

from postroom.celery.move import move
from postroom.errors import PostroomError
from testbed.redis_server import RedisServer
from testbed.waiting import TIMEOUT

from .caller import calling
from .without_redis import Site

PRIORITY_OPTIONS = {"sep": ":", "priority_steps": [0, 4, 8]}
TOPIC_QUEUES = """
from kombu import Exchange, Queue
app.conf.task_queues = [Queue("celery"), Queue("images", Exchange("media", "topic"), "image.*")]
"""


@pytest.mark.rabbitmq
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


@pytest.mark.rabbitmq
@pytest.mark.slow
def test_a_task_that_arrives_during_the_move_is_reported(rabbit_node, tmp_path):
    url = rabbit_node.add_vhost(tmp_path.name)
    old = Celery(broker=url, set_as_current=False)
    old.conf.broker_transport_options = {"confirm_publish": True}
    with calling(tmp_path, f"sqlite:///{tmp_path}/postroom.db") as caller, old:
        old.send_task("record", ["early"])
        moving = move(caller.app, url, ["celery"], lambda total: None)
        assert next(moving) == ("celery.celery", 1)
        old.send_task("record", ["late"])
        with pytest.raises(PostroomError, match="1 message in celery, which arrived during the move"):
            next(moving)

        moved = caller.command("move", "--from-celery", url)
        assert moved.wait(TIMEOUT) == 0
        assert "celery.celery: 1 task moved" in caller.log(moved)
        assert "does not list its queues" in caller.log(moved)


@pytest.fixture
def redis_server():
    with RedisServer(max_clients=100) as server:
        yield server


def move_from(site: Site, server: RedisServer, *queues: str) -> tuple[int, str]:
    """Returns the exit status and the output of the command."""
    process = site.start("postroom", "move", "--from-celery", server.url, *queues)
    output = "".join(process.communicate(TIMEOUT))
    return process.returncode, output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "key"),
    [
        (PRIORITY_OPTIONS, "celery:4"),
        ({"priority_steps": list(range(10))}, "celery\x06\x165"),
        ({"sep": "-level-"}, "celery-level-3"),
        ({"global_keyprefix": "shop/"}, "shop/celery\x06\x163"),
    ],
)
def test_a_move_fails_until_it_has_the_options_that_name_the_lists(site, redis_server, options, key):
    with Celery(broker=redis_server.url, broker_transport_options=options, set_as_current=False) as old:
        old.send_task("tasks.noted", ["a"], priority=5)
    site.write()
    status, output = move_from(site, redis_server, "celery")
    assert status == 1
    assert f"still has 1 message in the list {key!r}. Set broker_transport_options" in output
    site.write(f"app.conf.broker_transport_options = {options}")
    assert move_from(site, redis_server) == (0, "celery.celery: 1 task moved\n")


@pytest.mark.slow
def test_another_queue_fails_a_move_unless_the_command_names_its_queues(site, redis_server):
    with Celery(broker=redis_server.url, set_as_current=False) as old, redis_server.connect() as client:
        old.send_task("tasks.noted", ["a"], queue="celery_bulk")
        client.rpush("celery:1", b"\xff is no message")
        client.hset("sessions", "ada", "[1, 2, 3]")
    site.write()
    status, output = move_from(site, redis_server)
    assert status == 1
    assert "still has 1 message in the list 'celery_bulk'. " in output
    assert move_from(site, redis_server, "celery") == (0, "celery.celery: 0 tasks moved\n")
    assert move_from(site, redis_server, "celery_bulk") == (0, "celery.celery_bulk: 1 task moved\n")


@pytest.mark.slow
@pytest.mark.parametrize("options", [PRIORITY_OPTIONS, {"global_keyprefix": "shop/"}])
def test_what_a_killed_worker_held_is_reported_and_kept_until_it_can_move(site, redis_server, options):
    with Connection(redis_server.url, transport_options=options) as connection:
        queue = Queue("images", Exchange("media", "topic"), "image.*")
        headers = {"task": "tasks.noted", "id": "it"}
        connection.Producer().publish(
            [["a"], {}, {}], "image.png", exchange="media", headers=headers, declare=[queue]
        )
        assert connection.default_channel.basic_get("images") is not None
        connection.default_channel.qos.restore_at_shutdown = False
    site.write(TOPIC_QUEUES)
    status, output = move_from(site, redis_server)
    assert status == 1
    assert "still has 1 unacknowledged message in the hash" in output
    site.write(f"{TOPIC_QUEUES}app.conf.broker_transport_options = {options}")
    status, output = move_from(site, redis_server)
    assert status == 0
    assert "celery.images: 1 task moved" in output
