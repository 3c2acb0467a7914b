"""Publishes events with ordering keys."""

from typing import Any

from postroom.base.wire import headers as h
from tests.core.consumer.stage import Stage


def publish(stage: Stage, queue: str, key: str, *acts: dict[str, Any]) -> list[str]:
    return stage.publish(queue, *({**act, "key": key} for act in acts), headers={h.KEY: key})
