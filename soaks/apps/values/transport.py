"""Answers the requests of an SDK in memory."""

import json
from typing import Any

import httpx2


def answering(body: dict[str, Any] | list[dict[str, Any]]) -> dict[str, Any]:
    """Returns the options of a client that always gets this body. A list is sent as a stream of events."""

    def respond(request: httpx2.Request) -> httpx2.Response:
        if isinstance(body, dict):
            return httpx2.Response(200, json=body)
        events = [f"event: {event.get('type', 'message')}\ndata: {json.dumps(event)}\n\n" for event in body]
        return httpx2.Response(200, text="".join(events), headers={"content-type": "text/event-stream"})

    client = httpx2.Client(transport=httpx2.MockTransport(respond), trust_env=False)
    return {"api_key": "none", "base_url": "http://127.0.0.1", "http_client": client}
