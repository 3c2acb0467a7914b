"""Carries out ``set_limits``. The change is one message, so it joins a transaction as an event does."""

import time
from collections.abc import Coroutine, Mapping
from typing import Any

import msgspec

from postroom.base.policy.controls import Setting
from postroom.base.text.shell import shell_command
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.reserved_names import CONTROLS
from postroom.brokers.abilities import keeps_lines
from postroom.core.queues.limit_changes import controls_for
from postroom.core.queues.named_keys import key_text
from postroom.core.queues.queue import LimitOptions, Route
from postroom.core.runtime.runtime import settings
from postroom.errors import PostroomError, did_you_mean

from .caller_transaction import in_callers_transaction
from .publish import asend_messages, refuse_async, send_messages


class LimitPublisher:
    """Implements ``queue.LimitSender``."""

    def send(self, route: Route[Any], options: LimitOptions) -> None:
        connection = options.get("connection")
        refuse_async(f"{route.label}.set_limits", "aset_limits", connection)
        send_messages(CONTROLS, [_message(route, options)], connection=connection)

    def asend(self, route: Route[Any], options: LimitOptions) -> Coroutine[Any, Any, None]:
        async def publish() -> None:
            await asend_messages(CONTROLS, [_message(route, options)], connection=options.get("connection"))

        return in_callers_transaction(publish, options, f"{route.label}.aset_limits")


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
    return Message(new_id(), msgspec.json.encode(controls_for(route, key, values)), {}, time.time())
