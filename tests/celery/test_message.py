import datetime
import math

import pytest
from kombu import compression, serialization
from kombu.exceptions import ContentDisallowed

from postroom.base.wire.codec import Codec, parse
from postroom.celery.message import JSON, TaskMessage, body_of, headers_of, pack, properties_of

CANVAS = {"callbacks": None, "errbacks": None, "chain": None, "chord": None}
CODEC = Codec(TaskMessage)


def published(args, kwargs, serializer="json", compress=False, canvas=CANVAS, **properties) -> bytes:
    content_type, encoding, body = serialization.dumps((args, kwargs, canvas), serializer)
    headers = {"task": "add", "id": "1", "eta": None, "retries": 2}
    if compress:
        body, headers["compression"] = compression.compress(body, "gzip")
    return CODEC.encode("q", pack(body, content_type, encoding, headers, properties))


def test_json_arguments_are_readable() -> None:
    shown = parse(published([1, None], {"to": "ada"}))
    assert (shown["task"], shown["args"], shown["kwargs"]) == ("add", [1, None], {"to": "ada"})


@pytest.mark.parametrize(
    "value", [None, 2**80, "é\ud800", math.inf, b"\xff", datetime.date(2020, 1, 2), {"a": [1.5]}]
)
@pytest.mark.parametrize(("serializer", "compress"), [("json", False), ("json", True), ("pickle", False)])
def test_a_call_arrives_as_it_was_sent(value, serializer: str, compress: bool) -> None:
    canvas = CANVAS | {"chain": [{"task": "next"}]}
    message = CODEC.decode(published([value], {"b": value}, serializer, compress, canvas))
    assert body_of(message, {JSON, "application/x-python-serialize"}) == ([value], {"b": value}, canvas)
    assert headers_of(message).items() >= {"task": "add", "id": "1", "eta": None, "retries": 2}.items()


@pytest.mark.parametrize(("serializer", "accepted"), [("pickle", JSON), ("json", "application/x-msgpack")])
def test_accept_content_is_honoured(serializer: str, accepted: str) -> None:
    with pytest.raises(ContentDisallowed):
        body_of(CODEC.decode(published([], {}, serializer)), {accepted})


def test_a_file_name_that_is_not_unicode_can_be_an_argument() -> None:
    content_type, encoding, body = serialization.dumps((["caf\udce9"], {}, CANVAS), "json")
    packed = pack(body, content_type, encoding, {"task": "add", "argsrepr": "('caf\udce9',)"}, {})
    message = CODEC.decode(CODEC.encode("q", packed))
    assert (body_of(message, {JSON})[0], headers_of(message)["argsrepr"]) == (["caf\udce9"], r"('caf\udce9',)")


def test_an_option_that_is_not_json_is_left_out() -> None:
    assert properties_of(CODEC.decode(published([], {}, priority=3, other=object()))) == {"priority": 3}
