"""Publishes events to a queue with limits."""

from typing import Any

from postroom.base.wire import headers as h
from tests.core.consumer.stage import Stage


def publish_pages(stage: Stage, *events: dict[str, Any]) -> None:
    for event in events:
        stage.publish("pages", event, headers={h.LIMIT_KEY: event["page"], h.UNIQUE_BY: "page"})
