"""The payload of a task's event, and its conversion from and to a message of Celery's protocol 2."""

import base64
from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec
from kombu import Message, compression, serialization
from kombu.utils import json
from msgspec import Raw, Struct

JSON: Final = "application/json"

_NO_ITEMS: Final = Raw(b"[]")
_NO_FIELDS: Final = Raw(b"{}")
_USUAL_CANVAS: Final = dict.fromkeys(("callbacks", "errbacks", "chain", "chord"))
_USUAL_HEADERS: Final = {
    **dict.fromkeys(("shadow", "eta", "expires", "group", "group_index", "parent_id", "stamped_headers")),
    **{"lang": "py", "retries": 0, "replaced_task_nesting": 0},
}

_decode: Final = msgspec.json.Decoder().decode
_split: Final = msgspec.json.Decoder(tuple[Raw, Raw, Raw]).decode


class EncodedBody(Struct):
    """A body that is not plain JSON. ``data`` is in Base64."""

    content_type: str
    content_encoding: str
    data: str


class TaskMessage(Struct, omit_defaults=True, gc=False):
    """A call of a task. With Celery's JSON serializer, ``args``, ``kwargs`` and ``canvas`` are the three parts of its
    body. Any other body is in ``encoded``. ``headers`` lacks those that have their usual values."""

    task: str
    args: Raw = _NO_ITEMS
    kwargs: Raw = _NO_FIELDS
    canvas: Raw = _NO_FIELDS
    encoded: EncodedBody | None = None
    headers: Raw = _NO_FIELDS
    properties: Raw = _NO_FIELDS


def pack(
    body: str | bytes,
    content_type: str,
    content_encoding: str,
    headers: Mapping[str, Any],
    properties: Mapping[str, Any],
) -> TaskMessage:
    """Returns the payload for a message whose body kombu has serialized. ``properties`` should have a
    ``delivery_info`` with the exchange and the routing key, because ``retry()`` publishes there."""
    unusual = {name: value for name, value in headers.items() if _USUAL_HEADERS.get(name, ...) != value}
    for name in unusual.keys() & {"argsrepr", "kwargsrepr"}:
        if isinstance(text := unusual[name], str) and not text.isascii():  # a file name may have a lone surrogate
            unusual[name] = text.encode(errors="backslashreplace").decode()
    message = TaskMessage(unusual.pop("task"), headers=_dumps(unusual), properties=_dumps(_only_json(properties)))
    if content_type == JSON and not headers.get("compression"):
        try:
            *_, canvas = _decode(body)
            message.args, message.kwargs, raw_canvas = _split(body)
        except ValueError:  # Python's JSON allows more than the standard does, such as NaN
            pass
        else:
            if canvas and canvas != _USUAL_CANVAS:
                message.canvas = raw_canvas
            return message
    data = body.encode() if isinstance(body, str) else body
    message.encoded = EncodedBody(content_type, content_encoding, base64.b64encode(data).decode())
    return message


def headers_of(message: TaskMessage) -> dict[str, Any]:
    """Returns all of Celery's headers, including those that ``pack`` has left out. Nothing is unpickled."""
    return {**_USUAL_HEADERS, "task": message.task, **_loads(message.headers)}


def properties_of(message: TaskMessage) -> dict[str, Any]:
    properties: dict[str, Any] = _loads(message.properties)
    return properties


def body_of(message: TaskMessage, accept: Collection[str] | None) -> tuple[Any, Any, dict[str, Any]]:
    """Returns the arguments, the keyword arguments and the canvas. ``accept`` has the allowed content types. Raises
    kombu's ContentDisallowed and DecodeError."""
    encoded = message.encoded
    if encoded is not None:
        data = base64.b64decode(encoded.data)
        if method := headers_of(message).get("compression"):
            data = compression.decompress(data, method)
        args, kwargs, canvas = serialization.loads(data, encoded.content_type, encoded.content_encoding, accept)
    elif accept is not None and JSON in accept and serialization.registry._decoders.get(JSON) is json.loads:
        args = _loads(message.args)
        kwargs = _loads(message.kwargs)
        canvas = None if message.canvas is _NO_FIELDS else _loads(message.canvas)
    else:  # the application refuses JSON, or has registered a decoder of its own
        args, kwargs, canvas = serialization.loads(_json_body(message), JSON, "utf-8", accept)
    return args, kwargs, _USUAL_CANVAS | (canvas or {})


def request_of(message: TaskMessage, hostname: str, redelivered: bool) -> dict[str, Any]:
    """Returns the request as Celery's worker builds it, but without the body."""
    request = headers_of(message)
    properties = properties_of(message)
    route = properties.get("delivery_info") or {}
    request.update(
        hostname=hostname,
        is_eager=False,
        properties=properties,
        reply_to=properties.get("reply_to"),
        correlation_id=properties.get("correlation_id"),
        delivery_info={
            "exchange": route.get("exchange"),
            "routing_key": route.get("routing_key"),
            "priority": properties.get("priority"),
            "redelivered": redelivered,
        },
    )
    return request


def add_body(request: dict[str, Any], message: TaskMessage, accept: Collection[str] | None) -> None:
    """Adds the arguments and the canvas to a request. Raises what ``body_of`` raises."""
    args, kwargs, canvas = body_of(message, accept)
    request.update(canvas, args=args, kwargs=kwargs)


def envelope_of(message: TaskMessage, accept: Collection[str] | None) -> Message:
    """Returns kombu's message for the receivers of a signal. It has no channel, and decodes its body only if
    ``accept`` has its content type."""
    encoded = message.encoded
    if encoded is None:
        body, content_type, content_encoding = _json_body(message), JSON, "utf-8"
    else:
        body = base64.b64decode(encoded.data)
        content_type, content_encoding = encoded.content_type, encoded.content_encoding
    properties = properties_of(message)
    return Message(
        body,
        content_type=content_type,
        content_encoding=content_encoding,
        headers=headers_of(message),
        properties=properties,
        delivery_info=properties.get("delivery_info"),
        accept=accept,
    )


def _json_body(message: TaskMessage) -> bytes:
    return b"[%b,%b,%b]" % (bytes(message.args), bytes(message.kwargs), bytes(message.canvas))


def _dumps(value: Mapping[str, Any]) -> Raw:
    return Raw(json.dumps(value, separators=(",", ":")).encode())


def _loads(raw: Raw) -> Any:
    """Decodes JSON as kombu does. Kombu's slow decoder is used only if the JSON has marked types, such as dates."""
    data = bytes(raw)
    return json.loads(data) if b'"__type__"' in data else _decode(data)


def _only_json(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the properties that can be encoded as JSON. Celery passes every unknown option of a call as a
    property."""
    kept = {}
    for name, value in properties.items():
        if not isinstance(value, str | int | None):
            try:
                json.dumps(value)
            except TypeError, ValueError:
                continue
        kept[name] = value
    return kept
