"""The kombu transport of the broker URL ``postroom://``."""

import time
from datetime import datetime
from typing import Any

from kombu.exceptions import OperationalError
from kombu.transport import memory

from postroom.errors import NotPublished, PublishUnknown
from postroom.publish.publish import queue_json_publish

from .application import apply_settings
from .message import pack
from .queues import queue_of


class Channel(memory.Channel):  # type: ignore[misc]
    """Publishes tasks to Postroom's queues. Exchanges and their bindings stay in this process."""

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any) -> None:
        headers = message["headers"]
        if "task" not in headers:
            return
        apply_settings()
        properties = message["properties"] | {"delivery_info": {"exchange": exchange, "routing_key": routing_key}}
        payload = pack(message["body"], message["content-type"], message["content-encoding"], headers, properties)
        eta = headers.get("eta")
        delay = max(0.0, datetime.fromisoformat(eta).timestamp() - time.time()) if eta else 0.0
        try:
            for name in self._lookup(exchange, routing_key) if exchange else [routing_key]:
                queue_json_publish(queue_of(name), payload, delay=delay, event_id=headers["id"])
        except (NotPublished, PublishUnknown) as error:
            raise OperationalError(str(error)) from error


class Transport(memory.Transport):  # type: ignore[misc]
    Channel = Channel
    driver_type = driver_name = "postroom"
