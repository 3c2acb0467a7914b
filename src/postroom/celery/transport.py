"""The kombu transport of the broker URL ``postroom://``.

Tasks go to Postroom's queues. Exchanges, their bindings and the replies to control commands stay in this process.
"""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from types import CodeType
from typing import Any, Final, NoReturn

from kombu import serialization
from kombu.common import Broadcast
from kombu.exceptions import OperationalError
from kombu.transport import memory, virtual

from postroom.base.wire.reserved_names import celery_queue
from postroom.errors import BrokerError, PostroomError
from postroom.extend import Figures, MissingQueue, broker

from .application import publishing_app
from .django_setup import apply_settings
from .publishing import publish_task
lazy from .control import answer

PIDBOX: Final = ".pidbox"
"""Ends the names of the exchanges and queues for control commands and their replies."""

MISSING_REDIS_COMMANDS: Final = frozenset({"lindex", "lrange", "hlen", "hgetall", "hvals", "zcard", "zrange"})
"""The commands that read kombu's tasks from Redis, and that the stand-in for its client does not answer."""

_binding: Final = threading.Lock()


class KombuChannel(memory.Channel):  # type: ignore[misc]
    """Raises kombu's OperationalError if the broker fails. Kombu does not publish again after that error, so it makes
    no duplicates: Postroom has already tried for ``publish_timeout``."""

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any) -> None:
        with _using_broker():
            if "task" in message["headers"]:
                message["properties"]["delivery_info"] = {"exchange": exchange, "routing_key": routing_key}
                if "beat" in sys.argv and "celery.apps.beat" in sys.modules:  # Celery does this itself since 5.7
                    message["headers"].setdefault("celery_beat_task", True)
                for queue in self._route(message["headers"]["task"], exchange, routing_key):
                    publish_task(publishing_app(), queue, message)
            elif exchange.endswith(PIDBOX):
                self._control(message)
            elif exchange != publishing_app().conf.event_exchange:  # nobody can monitor these, as doctor says
                raise PostroomError(
                    f"the message for {exchange or routing_key!r} is not a task in Celery's protocol 2, and "
                    "postroom:// carries nothing else: use queue_json_publish, or a connection to another broker"
                )

    def _route(self, task: str, exchange: str, routing_key: str) -> list[str]:
        """Returns the names of the Celery queues to which this exchange and routing key lead. Raises PostroomError
        for a broadcast queue, and if there is no queue, where RabbitMQ would drop the task."""
        if not exchange:
            return [routing_key]
        # On a real broker it is the workers that bind the queues of task_queues.
        for queue in list(publishing_app().amqp.queues.values()):
            if any(binding.exchange and binding.exchange.name == exchange for binding in (queue, *queue.bindings)):
                if isinstance(queue, Broadcast):
                    raise PostroomError(
                        f"the task {task} is routed to the broadcast queue {exchange!r}, but Postroom runs a task in "
                        "one worker only: give each host a queue of its own, and publish to each"
                    )
                if queue.name not in self._bound:
                    queue(self).declare()
                    self._bound.add(queue.name)
        queues = sorted(self._lookup(exchange, routing_key))
        if not queues:
            raise PostroomError(
                f"the task {task} was not published, because no queue is bound to the exchange {exchange!r} with "
                f"the routing key {routing_key!r}: add one to task_queues"
            )
        return queues

    @cached_property
    def _bound(self) -> set[str]:
        return set()

    def typeof(self, exchange: str, default: str = "direct") -> Any:
        try:
            return super().typeof(exchange, default)
        except KeyError as error:
            raise PostroomError(
                f"postroom:// has no exchanges of the type {error}: make {exchange!r} direct, topic or fanout"
            ) from None

    def queue_bind(self, *args: Any, **options: Any) -> None:
        with _binding:  # or another thread may route by a binding that is not complete
            super().queue_bind(*args, **options)

    def _control(self, message: dict[str, Any]) -> None:
        content_type = message["content-type"]
        command = serialization.loads(message["body"], content_type, message["content-encoding"], [content_type])
        replies = answer(publishing_app(), command)
        if "reply_to" not in command:
            return
        for node, reply in replies.items():
            _, encoding, body = serialization.dumps({node: reply}, serialization.registry.type_to_name[content_type])
            reply_message = self.prepare_message(body, 0, content_type, encoding, {"ticket": command["ticket"]})
            super().basic_publish(reply_message, command["reply_to"]["exchange"], command["reply_to"]["routing_key"])

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        if not queue or queue.endswith(PIDBOX):
            return super().queue_declare(queue, passive, **options)
        return _DeclareReply(queue)

    def queue_purge(self, queue: str, **options: Any) -> int:
        """Deletes the ready and the delayed tasks. Dead letters stay."""
        with _using_broker():
            try:
                return broker().purge(celery_queue(queue))
            except MissingQueue:
                return 0

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any) -> None:
        if not (queue.endswith(PIDBOX) or if_empty or (if_unused and _figures(queue).consumers)):
            self.queue_purge(queue)
        super().queue_delete(queue, if_unused, if_empty, **options)

    def after_reply_message_received(self, queue: str) -> None:
        self.queue_delete(queue)

    def basic_consume(self, queue: str, *args: Any, **options: Any) -> Any:
        if not (queue.endswith(PIDBOX) and ".reply." in queue):
            _refuse_to_consume(queue)
        return super().basic_consume(queue, *args, **options)

    def basic_get(self, queue: str, *args: Any, **options: Any) -> NoReturn:
        _refuse_to_consume(queue)

    @property
    def client(self) -> _RedisClientStandIn:
        """Stands for the Redis client. A function that tests for this attribute, and would then use a command that
        is missing, does not find it. So it skips its code for Redis, as it does on RabbitMQ."""
        caller = sys._getframe(1).f_code
        tests_for_client = "client" in caller.co_consts  # as the argument of hasattr or getattr
        if tests_for_client and _uses_missing_command(caller):
            raise AttributeError("the broker is Postroom, which has no Redis client: use postroom.queue_figures")
        return _RedisClientStandIn()


class Transport(memory.Transport):  # type: ignore[misc]
    Channel = KombuChannel
    driver_type = driver_name = "postroom"

    @property
    def default_connection_params(self) -> dict[str, Any]:
        return {}  # with a default host, kombu would warn that the URL has none

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Delivers a pending reply to a control command, and ignores ``timeout``. All replies are there when the
        command's publish returns."""
        virtual.Transport.drain_events(self, connection, 0)


class _DeclareReply:
    """The answer to ``queue_declare``. It asks the broker only if a number is read, which a publish does not."""

    def __init__(self, queue: str) -> None:
        self.queue = queue

    @cached_property
    def _figures(self) -> Figures:
        return _figures(self.queue)

    @property
    def message_count(self) -> int:
        return self._figures.ready

    @property
    def consumer_count(self) -> int:
        return self._figures.consumers

    def __getitem__(self, index: int) -> Any:
        return getattr(self, ("queue", "message_count", "consumer_count")[index])


class _RedisClientStandIn:
    """Stands for the Redis client of kombu's channel, which projects ask for the length of a queue."""

    def llen(self, name: str) -> int:
        return _figures(name).ready

    def ping(self) -> bool:
        with _using_broker():
            broker().delayed()
        return True

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"the broker is Postroom, which answers llen and ping of Redis's commands, but not {name}: "
            "use postroom.queue_figures, or connect to Redis yourself"
        )


def _uses_missing_command(code: CodeType) -> bool:
    if MISSING_REDIS_COMMANDS.intersection(code.co_names):
        return True
    return any(_uses_missing_command(inner) for inner in code.co_consts if isinstance(inner, CodeType))


def _figures(queue: str) -> Figures:
    """Returns the figures of a Celery queue. One that nobody has used yet is empty."""
    with _using_broker():
        try:
            return broker().figures(celery_queue(queue))
        except MissingQueue:
            return Figures(ready=0, in_hand=0, delayed=0, dead=0, consumers=0, oldest=None, paused=False)


def _refuse_to_consume(queue: str) -> NoReturn:
    raise PostroomError(
        f"the queue {queue!r} cannot be consumed through postroom://: run postroom worker instead of celery "
        "worker, the dashboard instead of Flower, and a result backend other than rpc://"
    )


@contextmanager
def _using_broker() -> Iterator[None]:
    """Loads the project's settings, and turns BrokerError into kombu's OperationalError."""
    apply_settings()
    try:
        yield
    except BrokerError as error:
        raise OperationalError(str(error)) from error
