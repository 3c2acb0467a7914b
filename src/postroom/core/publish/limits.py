"""Carries out ``set_limits``. The change is one message, so it joins a transaction as an event does."""

import time
from collections.abc import Coroutine, Mapping, Sequence
from typing import Any, Final

from postroom.base.policy.controls import Setting, encode_controls
from postroom.base.text.shell import shell_command
from postroom.base.wire.flow_queues import steps_queue
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.reserved_names import CONTROLS
from postroom.brokers.abilities import keeps_lines
from postroom.core.queues.limit_changes import controls_for
from postroom.core.queues.named_keys import key_text
from postroom.core.queues.queue import LimitOptions, Route
from postroom.core.runtime.runtime import broker, current, settings
from postroom.errors import BrokerError, PostroomError, did_you_mean
lazy from postroom.brokers.base import Broker

from .caller_transaction import in_callers_transaction
from .publish import asend_messages, in_thread, refuse_async, send_messages

KEY_DELAY: Final = 2.0
"""Seconds in which workers follow the pause of a key, as ``ControlStore.change`` promises."""


class LimitPublisher:
    """Implements ``queue.LimitSender``."""

    def send(self, route: Route[Any], options: LimitOptions) -> None:
        connection = options.get("connection")
        refuse_async(f"{route.label}.set_limits", "aset_limits", connection)
        send_messages(CONTROLS, [_message(route, options)], connection=connection)
        if _is_pause_without_connection(options) and not current().in_transaction():
            _wait_for_pause(route)

    def asend(self, route: Route[Any], options: LimitOptions) -> Coroutine[Any, Any, None]:
        async def publish() -> None:
            await asend_messages(CONTROLS, [_message(route, options)], connection=options.get("connection"))
            if not _is_pause_without_connection(options):
                return
            if not await in_thread(lambda _: current().in_transaction(), None):
                await in_thread(lambda _: _wait_for_pause(route), None, outbox=False)

        return in_callers_transaction(publish, options, f"{route.label}.aset_limits")


def wait_for_key_pause(asked: Broker, queues: Sequence[str]) -> None:
    """Waits until the workers of these queues, if there are any, follow a key's pause that has just been stored."""
    if not asked.other_processes:
        return
    try:
        has_workers = any(asked.consumer_counts(queues).values())
    except BrokerError:  # The pause is stored, so the caller must not take it for a failure.
        has_workers = True
    if has_workers:
        time.sleep(KEY_DELAY)


def _wait_for_pause(route: Route[Any]) -> None:
    wait_for_key_pause(broker(), [route.name, steps_queue(route.name)])


def _is_pause_without_connection(options: LimitOptions) -> bool:
    return bool(options.get("paused")) and options.get("connection") is None


def _message(route: Route[Any], options: Mapping[str, object]) -> Message:
    known = sorted(LimitOptions.__optional_keys__)
    for name in options:
        if name not in known:
            hint = did_you_mean(name, known, only_typos=True)
            raise PostroomError(f"{route.label}.set_limits has no option {name!r}{hint}")
    if not keeps_lines(settings().broker):
        raise PostroomError(
            f"queue {route.name!r}: set_limits needs SQLite or PostgreSQL as the broker; on RabbitMQ, change the "
            "declaration and reload the workers, or stop the whole queue with "
            f"`{shell_command(t'postroom pause {route.name}')}`"
        )
    key = key_text(route, options["key"]) if "key" in options else None
    values = {setting: options[setting] for setting in Setting if setting in options}
    return Message(new_id(), encode_controls(controls_for(route, key, values)), {}, time.time())
