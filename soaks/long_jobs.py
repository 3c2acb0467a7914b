"""Jobs that outlast what the broker is patient for: heartbeats, and RabbitMQ's ``consumer_timeout``.

Held if a job that never lets go of the GIL for three heartbeats is begun once, and its connection lives; and if jobs
of three times the consumer_timeout, at two consumers, are done, go round a bounded number of times, are not buried,
and the log says what to set.
"""

import contextlib
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from urllib.parse import unquote, urlsplit

from postroom.base.wire.message import Message, new_id
from postroom.brokers.rabbitmq.ack_timeout import in_hand_limit
from testbed.rabbit import RabbitNode
from testbed.result import Result, progress
from testbed.scene import Scene, scene, until
from testbed.waiting import TIMEOUT

CONSUMERS = 2
JOBS = 3


def run(short: bool = False, node: RabbitNode | None = None) -> Result:
    """Heartbeats of 5 s and a consumer_timeout of 10 s; of a second each in the short form."""
    heartbeat, patience = (1, 1) if short else (5, 10)
    result = Result("long-jobs")
    with scene(node or "rabbitmq") as here:
        _hold_the_gil(here, heartbeat, result)
        with _patient_for(patience, here.node):
            _outlast(here, here.node, patience, result)
    return result


def _hold_the_gil(here: Scene, heartbeat: int, result: Result) -> None:
    consumer = _consumer(here, "gil", f"{here.url}?heartbeat={heartbeat}")
    ids = _publish(here, "gil", 1, 3.0 * heartbeat)
    done = until(lambda: here.effects() == ids, 3 * heartbeat + TIMEOUT)
    progress(f"the GIL was held for {3 * heartbeat} s")
    here.stop([consumer])
    result.at_least("gil_done", done, 1)
    result.at_most("gil_begun", here.effects("begun").count(ids[0]), 1)
    result.at_most("gil_connections_lost", here.log().count("the broker is gone"), 0)


@contextlib.contextmanager
def _patient_for(seconds: int, node: RabbitNode) -> Iterator[None]:
    """As consumer_timeout in rabbitmq.conf would set it; and looked at more often than once a minute."""
    settings = {"consumer_timeout": seconds * 1000, "channel_tick_interval": seconds * 100}
    before = {name: node.evaluate(f"{{ok, Its}} = application:get_env(rabbit, {name}), Its") for name in settings}
    for name, value in settings.items():
        node.evaluate(f"application:set_env(rabbit, {name}, {value})")
    yield
    for name, was in before.items():
        node.evaluate(f"application:set_env(rabbit, {name}, {was})")


def _outlast(here: Scene, node: RabbitNode, patience: int, result: Result) -> None:
    started = time.monotonic()
    consumers = [_consumer(here, "long", here.url) for _ in range(CONSUMERS)]
    ids = _publish(here, "long", JOBS, 3.0 * patience)
    # Two side by side, each of them perhaps at both consumers, one after the other.
    longest = 3 * patience * JOBS * CONSUMERS + TIMEOUT
    done = until(lambda: set(ids) <= set(here.effects()), longest)
    took = time.monotonic() - started
    broker = here.broker()
    emptied = until(lambda: _in_queue(here, node) == 0, longest)
    statuses = here.stop(consumers)
    log = here.log()
    begun = Counter(here.effects("begun"))
    figures = broker.figures("long")
    broker.close()
    progress(f"{JOBS} jobs of {3 * patience} s took {took:.0f} s")
    if not done or figures.dead:
        progress(log[-400000:])
    result.note(
        seconds=round(took, 1),
        begun=sorted(begun[event] for event in ids),
        channels_closed=log.count("RabbitMQ took the queue 'long'"),
    )
    result.at_least("long_done", len(set(ids) & set(here.effects())), JOBS)
    result.at_most("most_begun", max(begun[event] for event in ids), CONSUMERS)
    result.at_least("emptied", emptied, 1)
    result.at_most("left", figures.ready, 0)
    result.at_most("buried", figures.dead, 0)
    if in_hand_limit(node.evaluate("{ok, Its} = application:get_key(rabbit, vsn), Its")) is not None:
        result.at_least("advice_at_start", log.count("long has no time limit, but RabbitMQ"), CONSUMERS)
        result.at_least("advice_when_closed", log.count("A job took longer than that"), 1)
    else:
        result.at_most("taken_back", log.count("RabbitMQ took the queue"), 0)
    result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)


def _in_queue(here: Scene, node: RabbitNode) -> int:
    """The events that wait or are in hand: one that was handed out again may be done a second time. It asks
    the queue itself, because RabbitMQ's statistics lag behind by seconds."""
    vhost = unquote(urlsplit(here.url).path[1:])
    look = f'rabbit_amqqueue:lookup({{resource, <<"{vhost}">>, queue, <<"long">>}})'
    count = "ra:consistent_query(amqqueue:get_pid(Queue), {rabbit_fifo, query_messages_total, []})"
    return int(node.evaluate(f"{{ok, Queue}} = {look}, {{ok, Count, _}} = {count}, Count"))


def _consumer(here: Scene, queue: str, url: str) -> subprocess.Popen[bytes]:
    flags = ("--app", "soaks.apps.long", "--queue", queue)
    return here.start("-m", "postroom", "worker", *flags, POSTROOM_BROKER=url)


def _publish(here: Scene, queue: str, count: int, seconds: float) -> list[str]:
    messages = [Message(new_id(), b'{"seconds": %.1f}' % seconds, {}, time.time()) for _ in range(count)]
    broker = here.broker()
    broker.publish(queue, messages, 0, 10)
    broker.close()
    return [message.id for message in messages]
