"""Finds the tasks in Celery's former Redis that kombu does not deliver.

The names of kombu's keys depend on ``broker_transport_options``, which may have changed with the broker's URL. So
this module recognizes a key by what it holds.
"""

import re
from collections.abc import Iterator
from typing import Any, Final

from celery import Celery
from kombu.utils import json
lazy from redis import Redis

from postroom.base.formatting import pluralize

SCAN_COUNT: Final = 1000  # keys that Redis examines for each request


def restore_unacknowledged(app: Celery, channel: Any) -> None:
    """Requeues what killed workers have held. It would otherwise wait for its visibility timeout. A task whose queue
    cannot be found stays where it is, because kombu would delete it."""
    for queue in app.amqp.queues.values():
        for binding in (queue, *queue.bindings):
            if binding.exchange:
                binding.exchange(channel).declare()  # Redis does not store an exchange's type
    for tag, entry in _plain_client(channel).hscan_iter(channel.global_keyprefix + channel.unacked_key):
        _, exchange, routing_key = json.loads(entry)
        if _has_queue(channel, exchange, routing_key):
            channel.qos.restore_by_tag(tag)


def find_remaining(channel: Any, queues: list[str], is_all: bool) -> Iterator[tuple[str, str]]:
    """Yields each key that still has messages of these queues, with a description. With ``is_all``, the tasks of any
    other queue count too."""
    client = _plain_client(channel)
    prefix = channel.global_keyprefix
    for key in _scan(client, prefix, "list"):
        name = key.decode(errors="replace").removeprefix(prefix)
        message = _parse_message(client.lindex(key, -1))
        if message is None:
            continue
        is_task = "task" in message["headers"]
        if _belongs_to(queues, name, message) or (is_all and is_task):
            yield name, f"{pluralize(client.llen(key), 'message')} in the list {name!r}"
    for key in _scan(client, prefix, "hash"):
        name = key.decode(errors="replace").removeprefix(prefix)
        _, entry = next(client.hscan_iter(key, count=1), (None, None))
        if _parse_message(entry) is not None:
            yield name, f"{pluralize(client.hlen(key), 'unacknowledged message')} in the hash {name!r}"


def _has_queue(channel: Any, exchange: str, routing_key: str) -> bool:
    if not exchange:
        return True
    try:
        return bool(channel.typeof(exchange).lookup(channel.get_table(exchange), exchange, routing_key, None))
    except ValueError:  # the bindings were stored with another sep
        return False


def _belongs_to(queues: list[str], name: str, message: dict[str, Any]) -> bool:
    """Returns whether the list with this name and this message is a queue's own, or one for its priorities."""
    if message["properties"]["delivery_info"].get("routing_key") in queues:
        return True
    return any(re.fullmatch(rf"{re.escape(queue)}([\W_]+\d+)?", name) for queue in queues)


def _parse_message(value: bytes | None) -> dict[str, Any] | None:
    """Returns the message of kombu's in an item of a list or an unacknowledged entry, or None for other data."""
    try:
        parsed = json.loads(value or b"null")
    except ValueError:
        return None
    match parsed:
        case [message, _, _]:  # with its exchange and its routing key
            parsed = message
    match parsed:
        case {"headers": dict(), "properties": {"delivery_info": dict()}}:
            return dict(parsed)
    return None


def _scan(client: Any, prefix: str, kind: str) -> list[bytes]:
    keys = client.scan_iter(count=SCAN_COUNT, _type=kind)
    return sorted({key for key in keys if key.startswith(prefix.encode())})


def _plain_client(channel: Any) -> Any:
    """Returns a client that takes whole keys. The channel's adds ``global_keyprefix`` to only some commands."""
    return Redis(connection_pool=channel.client.connection_pool)
