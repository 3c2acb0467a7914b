"""Replies to requests: a handler's result as JSON, or the name and message of an error. Nothing is pickled."""

import msgspec
from msgspec import Struct

from postroom.errors import PostroomError, RequestFailed

from . import headers as h
from .codec import TOO_DEEP, BadBody, has_nan, parse, to_json
from .encryption import MARKER, with_secret_objects
from .message import Headers
from .repetition import TOO_REPETITIVE, is_too_repetitive

MAX_REPLY_BYTES = 1 << 20
MAX_ERROR_NAME_LENGTH = 255


class WrongReply(PostroomError):
    """A handler's result cannot be encoded as JSON, or is too large. Callers see this class's name in their error."""


class Reply(Struct):
    """A reply as the brokers see it: a JSON body and, for an error, a header with the error's name."""

    headers: Headers
    body: bytes


def encode_result(result: object, max_bytes: int = MAX_REPLY_BYTES, subject: str = "the result") -> bytes:
    """Returns a result as JSON. Raises WrongReply, which calls it ``subject``, if it cannot be encoded or exceeds
    ``max_bytes``."""
    refuse_repetitive(result, subject)
    try:
        body = to_json(result)
    except RecursionError:
        raise WrongReply(f"{subject} {TOO_DEEP}, or it contains itself") from None
    except (BadBody, TypeError, ValueError, OverflowError) as error:
        raise WrongReply(f"{subject} is not JSON ({error}): return ids, or text and numbers") from error
    check_result(result, body, max_bytes, subject)
    return body


def refuse_repetitive(result: object, subject: str) -> None:
    """Raises WrongReply if encoding a result could exhaust the memory."""
    if is_too_repetitive(result):
        raise WrongReply(f"{subject} {TOO_REPETITIVE}")


def check_result(result: object, body: bytes, max_bytes: int, subject: str = "the result") -> None:
    """Raises WrongReply if a result's JSON has lost a NaN, or exceeds ``max_bytes``."""
    if b"null" in body and has_nan(result):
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
        value = parse(reply.body)
        if MARKER in reply.body:
            value = with_secret_objects(value)
    except BadBody as error:
        message = f"the reply to a request of queue {queue!r} is not JSON: {error}"
        raise RequestFailed(message, "BadBody", str(error)) from error
    error_name = h.text(reply.headers, h.ERROR)
    if not error_name:
        return value
    error_text = ""
    if isinstance(value, dict):
        error_text = str(value.get("text", ""))
    message = f"the handler of queue {queue!r} raised {error_name}"
    if error_text:
        message += f": {error_text}"
    raise RequestFailed(message, error_name, error_text)
