"""A site for gunicorn's gevent worker: it publishes, asks, and tells how many of its publishes are under way."""

import json
from collections.abc import Callable, Iterable
from typing import Any

from postroom import Queue, queue_json_publish, queue_json_request

queue: Queue[dict[str, int]] = Queue("greenlets", dict[str, int])
publishing = 0


def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    global publishing
    number = int(environ["QUERY_STRING"] or 0)
    answer: Any = publishing
    if environ["PATH_INFO"] == "/publish":
        publishing += 1
        answer = queue_json_publish(queue, {"number": number})
        publishing -= 1
    elif environ["PATH_INFO"] == "/ask":
        answer = queue_json_request(queue, {"number": number})
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps(answer).encode()]
