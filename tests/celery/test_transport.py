"""What ``postroom://`` does with the publishes and questions of Celery and kombu."""

import asyncio
import socket

import pytest
from celery import Celery
from kombu import Consumer, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

from postroom import configure
from postroom.base.wire import headers as h
from postroom.errors import PostroomError

from .caller import APP, calling
from .published import app, record


@pytest.fixture
def caller(tmp_path):
    with calling(tmp_path, f"sqlite:///{tmp_path}/postroom.db") as its:
        yield its


def waiting(caller, queue="celery"):
    return [event.id for event in caller.broker.peek(f"celery.{queue}", 99)]


def test_an_event_has_the_id_and_the_name_of_its_task(caller):
    result = record.apply_async(["a"], something=object())
    (event,) = caller.broker.peek("celery.celery", 9)
    assert (event.id, h.name_of(event.headers)) == (result.id, "record")


def test_a_countdown_waits_in_the_broker(caller):
    record.apply_async(["a"], countdown=3600)
    ((due, _),) = caller.broker.peek_delayed("celery.celery", 9)
    assert 3500 < due <= 3600


def test_delay_works_on_an_event_loop(caller):
    async def view():
        return record.delay("a").id

    assert [asyncio.run(view())] == waiting(caller)


def test_an_exchange_routes_by_the_bindings_of_task_queues(caller):
    image = record.apply_async(["a"], exchange="media", routing_key="image.resize").id
    video = record.apply_async(["b"], exchange="media", routing_key="video.cut").id
    assert (waiting(caller, "images"), waiting(caller, "archive")) == ([image], [image, video])


def test_what_cannot_arrive_is_refused(caller):
    with pytest.raises(PostroomError, match="no queue is bound to the exchange 'nowhere'"):
        record.apply_async(["a"], exchange="nowhere", routing_key="a")
    with app.producer_or_acquire() as producer, pytest.raises(PostroomError, match="is not a task"):
        producer.publish({"a": 1}, routing_key="other")
    with app.connection_for_read() as connection, pytest.raises(PostroomError, match="instead of celery worker"):
        Consumer(connection, [Queue("celery")]).consume()


def test_a_broadcast_is_refused(caller, monkeypatch):
    other = Celery(broker="postroom://", set_as_current=False)
    other.conf.task_queues = [Broadcast("everybody")]
    monkeypatch.setattr("tests.celery.published.other", other, raising=False)
    configure(broker=caller.url, celery="tests.celery.published:other")
    with pytest.raises(PostroomError, match="broadcast queue 'everybody'"):
        other.send_task("record", queue="everybody")


def test_a_failure_of_the_broker_is_kombus_error(caller):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        configure(broker=f"amqp://127.0.0.1:{closed.getsockname()[1]}", celery=APP, publish_timeout=0.2)
        with pytest.raises(OperationalError):
            record.delay("a")


def test_a_channel_counts_and_purges_a_queue(caller):
    for countdown in (None, None, 3600):
        record.apply_async(["a"], countdown=countdown)
    with app.connection_for_read() as connection:
        channel = connection.channel()
        assert (channel.client.llen("celery"), channel.client.llen("unused")) == (2, 0)
        assert tuple(channel.queue_declare("celery", passive=True)) == ("celery", 2, 0)
    assert (app.control.purge(), app.control.purge()) == (3, 0)


def test_code_that_tests_for_a_redis_client_finds_one_only_if_it_would_work(caller):
    def length(channel):
        return channel.client.llen("celery") if hasattr(channel, "client") else "skipped"

    def length_and_oldest(channel):
        if hasattr(channel, "client") and channel.client is not None:
            return channel.client.llen("celery"), channel.client.lindex("celery", -1)
        return "skipped"

    def contents(channel):
        client = getattr(channel, "client", None)
        return [client.lrange(name, 0, -1) for name in ["celery"]] if client else "skipped"

    record.delay("a")
    with app.connection_for_read() as connection:
        channel = connection.channel()
        assert (length(channel), length_and_oldest(channel), contents(channel)) == (1, "skipped", "skipped")
        with pytest.raises(AttributeError, match="but not lindex"):
            channel.client.lindex("celery", -1)
