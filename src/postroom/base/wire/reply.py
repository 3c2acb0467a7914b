"""Replies to requests: a handler's result as JSON, or the name and message of an error. Nothing is pickled."""

import msgspec
from msgspec import Struct

from postroom.errors import PostroomError, RequestFailed

from . import headers as h
from .codec import TOO_DEEP, BadBody, has_nan, parse, to_json
from .encryption import MARKER, with_secret_objects
from .message import Headers

MAX_REPLY_BYTES = 1 << 20
MAX_ERROR_NAME_LENGTH = 255


class WrongReply(PostroomError):
    """A handler's result cannot be encoded as JSON, or is too large. Callers see this class's name in their error."""


class Reply(Struct):
    """A reply as the brokers see it: a JSON body and, for an error, a header with the error's name."""

    headers: Headers
    body: bytes


def encode_result(returned: object, max_bytes: int = MAX_REPLY_BYTES, subject: str = "the result") -> bytes:
    """Returns a result as JSON. Raises WrongReply, which calls it ``subject``, if it cannot be encoded or exceeds
    ``max_bytes``."""
    try:
        body = to_json(returned)
    except RecursionError:
        raise WrongReply(f"{subject} {TOO_DEEP}, or it contains itself") from None
    except (BadBody, TypeError, ValueError, OverflowError) as error:
        raise WrongReply(f"{subject} is not JSON ({error}): return ids, or text and numbers") from error
    check_result(returned, body, max_bytes, subject)
    return body


def check_result(returned: object, body: bytes, max_bytes: int, subject: str = "the result") -> None:
    """Raises WrongReply if a result's JSON has lost a NaN, or exceeds ``max_bytes``."""
    if b"null" in body and has_nan(returned):
        raise WrongReply(f"{subject} has NaN or infinity, which JSON cannot carry")
    if len(body) > max_bytes:
        raise WrongReply(
            f"{subject} is {len(body)} bytes as JSON, and the limit is {max_bytes}: return a reference to it"
        )


def error_reply(error: str, text: str) -> Reply:
    """Returns the reply for an error. A header has its name, and the body has its name and message."""
    return Reply({h.ERROR: error[:MAX_ERROR_NAME_LENGTH]}, msgspec.json.encode({"error": error, "text": text}))


def decode_reply(queue: str, reply: Reply) -> object:
    """Returns the value in a reply. Raises RequestFailed if the reply carries an error, or is not JSON."""
    try:
        value = with_secret_objects(parse(reply.body)) if MARKER in reply.body else parse(reply.body)
    except BadBody as bad:
        sentence = f"the reply to a request of queue {queue!r} is not JSON: {bad}"
        raise RequestFailed(sentence, "BadBody", str(bad)) from bad
    name = h.text(reply.headers, h.ERROR)
    if not name:
        return value
    text = str(value.get("text", "")) if isinstance(value, dict) else ""
    raise RequestFailed(f"the handler of queue {queue!r} raised {name}{': ' if text else ''}{text}", name, text)
