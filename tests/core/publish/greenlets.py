"""A WSGI application for gunicorn's gevent worker.

``/publish`` publishes an event, ``/ask`` sends a request, and other paths return the number of active publishes.
"""

import json
from collections.abc import Callable, Iterable
from typing import Any

from postroom import Queue, queue_json_publish, queue_json_request

queue: Queue[dict[str, int]] = Queue("greenlets", dict[str, int])
active_publishes = 0


def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    global active_publishes
    number = int(environ["QUERY_STRING"] or 0)
    answer: Any = active_publishes
    if environ["PATH_INFO"] == "/publish":
        active_publishes += 1
        answer = queue_json_publish(queue, {"number": number})
        active_publishes -= 1
    elif environ["PATH_INFO"] == "/ask":
        answer = queue_json_request(queue, {"number": number})
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps(answer).encode()]
