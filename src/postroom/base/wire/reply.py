"""Replies to requests: a worker's result as JSON, or the name and message of an error. Nothing is pickled."""

from typing import Any

import msgspec
from msgspec import Struct

from postroom.errors import PostroomError, RequestFailed

from . import headers as h
from .codec import TOO_DEEP, BadBody, has_nan, parse
from .message import Headers

MAX_REPLY_BYTES = 1 << 20
MAX_ERROR_NAME_LENGTH = 255


class WrongReply(PostroomError):
    """A worker's result cannot be encoded as JSON, or is too large. Callers see this class's name in their error."""

    def __init__(self, message: str, *, too_large: bool = False) -> None:
        super().__init__(message)
        self.too_large = too_large


class Reply(Struct):
    """A reply as the brokers see it: a JSON body and, for an error, a header with the error's name."""

    headers: Headers
    body: bytes


def encoded(returned: object, max_bytes: int = MAX_REPLY_BYTES) -> bytes:
    """Returns a worker's result as JSON. Raises WrongReply if it cannot be encoded, or exceeds ``max_bytes``."""
    try:
        body = msgspec.json.encode(returned, enc_hook=_model)
    except RecursionError:
        raise WrongReply(f"what the worker returned {TOO_DEEP}, or it contains itself", too_large=True) from None
    except (TypeError, ValueError, OverflowError) as error:
        raise WrongReply(
            f"the worker returned a {type(returned).__qualname__}, which is no JSON: {error}; return ids, or "
            "text and numbers"
        ) from error
    if b"null" in body and has_nan(returned):
        raise WrongReply("the worker returned NaN or infinity, which JSON cannot carry")
    if len(body) > max_bytes:
        raise WrongReply(f"the worker returned {len(body)} bytes as JSON, {max_bytes} are the most", too_large=True)
    return body


def _model(value: Any) -> msgspec.Raw:
    if not hasattr(value, "model_dump_json"):  # a pydantic model, which msgspec does not know
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    try:
        return msgspec.Raw(value.model_dump_json())
    except ValueError as error:
        # pydantic has no exception class for a model that is nested too deeply or contains itself.
        if "depth exceeded" in str(error) or "Circular reference detected" in str(error):
            raise RecursionError from error
        raise


def of_error(error: str, text: str) -> Reply:
    """Returns the reply for an error. A header has its name, and the body has its name and message."""
    return Reply({h.ERROR: error[:MAX_ERROR_NAME_LENGTH]}, msgspec.json.encode({"error": error, "text": text}))


def returned(queue: str, reply: Reply) -> object:
    """Returns the value in a reply. Raises RequestFailed if the reply carries an error, or is not JSON."""
    try:
        value = parse(reply.body)
    except BadBody as bad:
        sentence = f"the reply to a request of queue {queue!r} is no JSON: {bad}"
        raise RequestFailed(sentence, "BadBody", str(bad)) from bad
    name = h.text(reply.headers, h.ERROR)
    if not name:
        return value
    text = str(value.get("text", "")) if isinstance(value, dict) else ""
    raise RequestFailed(f"the worker of queue {queue!r} raised {name}{': ' if text else ''}{text}", name, text)
