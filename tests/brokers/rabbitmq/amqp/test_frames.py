"""RabbitMQ's frames are parsed as pika parses them, wherever the byte stream is split."""

import asyncio
import itertools
import os
import random
import socket
import struct
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import pika
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pika import frame, spec
from pika.channel import ContentFrameAssembler

from postroom.base.policy.verdict import Moment, make_burial
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.brokers.rabbitmq import messages
from postroom.brokers.rabbitmq.amqp.frames import (
    ChannelReceiver,
    Decoder,
    Delivered,
    MalformedFrame,
    SocketTransport,
    ignore,
)
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.session import RabbitMQSession
from testbed.rabbit import RabbitNode
from tests import long_runs
from tests.brokers.rabbitmq.sessions import Recorder, consuming

CLOSE_CONNECTIONS = '[rabbit_networking:close_connection(Pid, "") || Pid <- rabbit_networking:connections()]'
CHANNELS = (1, 2, 3, 700)

numbers = itertools.count()


class Wire:
    """A connection with no socket: ``arrived`` is what came out of it, in order within each channel."""

    def __init__(self) -> None:
        receivers = {channel: ChannelReceiver() for channel in CHANNELS}
        for channel, receiver in receivers.items():
            receiver.on_messages = partial(self._on_messages, channel)
            receiver.on_confirm = partial(self._on_confirm, channel)
        self.decoder = Decoder(receivers, self._on_method)
        self.arrived: dict[int, list[Any]] = {}

    def feed(self, stream: bytes, cuts: list[int]) -> None:
        edges = [0, *sorted(cut for cut in cuts if cut < len(stream)), len(stream)]
        for start, end in itertools.pairwise(edges):
            if start < end:
                self.decoder.feed(stream[start:end])

    def _on_messages(self, channel: int, delivered: list[Delivered]) -> None:
        of_channel = self.arrived.setdefault(channel, [])
        of_channel += [("message", tag, _properties(its), *rest) for tag, its, *rest in delivered]

    def _on_confirm(self, channel: int, tag: int, multiple: bool, positive: bool) -> None:
        self.arrived.setdefault(channel, []).append(("confirm", tag, multiple, positive))

    def _on_method(self, channel: int, method: Any, properties: bytes) -> None:
        parsed_properties = _properties(properties) if properties else None
        self.arrived.setdefault(channel, []).append((method.NAME, method.encode(), parsed_properties))


def _properties(encoded: Any) -> spec.BasicProperties:
    properties = spec.BasicProperties()
    properties.decode(encoded)
    return properties


def read_by_pika(stream: bytes) -> dict[int, list[Any]]:
    """What ``Wire.arrived`` must be, by pika's decoding and nothing else."""
    arrived: dict[int, list[Any]] = {}
    assemblers = {channel: ContentFrameAssembler() for channel in CHANNELS}
    while stream:
        used, value = frame.decode_frame(stream)
        stream = stream[used:]
        if isinstance(value, frame.Heartbeat):
            continue
        assert isinstance(value, frame.Method | frame.Header | frame.Body)
        of_channel = arrived.setdefault(value.channel_number, [])
        if isinstance(value, frame.Method) and not spec.has_content(value.method.INDEX):
            method = value.method
            if isinstance(method, spec.Basic.Ack | spec.Basic.Nack):
                positive = isinstance(method, spec.Basic.Ack)
                of_channel.append(("confirm", method.delivery_tag, method.multiple, positive))
            else:
                of_channel.append((method.NAME, method.encode(), None))
            continue
        whole: Any = assemblers[value.channel_number].process(value)
        if whole is not None:
            method, header, body = whole
            if isinstance(method.method, spec.Basic.Return):
                of_channel.append((method.method.NAME, method.method.encode(), header.properties))
            else:
                key, again = method.method.routing_key.encode(), method.method.redelivered
                tag, consumer = method.method.delivery_tag, method.method.consumer_tag.encode()
                of_channel.append(("message", tag, header.properties, body, key, again, consumer))
    return {channel: of_channel for channel, of_channel in arrived.items() if of_channel}


# Streams

texts = st.text(max_size=8)
ids = st.none() | st.text(st.characters(codec="ascii"), max_size=40)
names = texts.filter(lambda name: name != "x-death")  # the broker's own, which no event keeps
tables = st.none() | st.dictionaries(names, texts | st.booleans() | st.integers(-(2**31), 2**31 - 1), max_size=4)
foreign = st.builds(
    lambda headers, identity, seconds, priority: b"".join(
        pika.BasicProperties(
            headers=headers, message_id=identity, timestamp=seconds, priority=priority, content_type="text/plain"
        ).encode()
    ),
    *(tables, ids, st.none() | st.integers(0, 2**40), st.none() | st.integers(0, 9)),
)
plain = st.builds(lambda: messages.encode(Message(new_id(), b"", {}, time.time())))
bodies = st.binary(max_size=60) | st.integers(0, 4000).map(lambda size: random.Random(size).randbytes(size))
contents = st.tuples(foreign | plain, bodies, st.sampled_from([8, 50, 131_064]), st.booleans())
delivers = st.builds(spec.Basic.Deliver, texts, st.integers(1, 2**63), st.booleans(), texts, texts)
returns = st.builds(spec.Basic.Return, st.just(312), texts, texts, texts)
confirms = st.builds(spec.Basic.Ack, st.integers(1, 2**63), st.booleans()) | (
    st.builds(spec.Basic.Nack, st.integers(1, 2**63), st.booleans(), st.booleans())
)
without_content = st.builds(spec.Basic.Cancel, texts) | st.builds(spec.Basic.QosOk) | st.builds(spec.Channel.CloseOk)


@st.composite
def of_a_channel(draw: st.DrawFn, channel: int) -> list[bytes]:
    """The frames of a channel, in their order."""
    frames = []
    for method in draw(st.lists(delivers | delivers | returns | confirms | without_content, max_size=6)):
        frames.append(frame.Method(channel, method).marshal())
        if spec.has_content(method.INDEX):
            properties, body, room, empty_frame = draw(contents)
            frames.append(header(channel, properties, len(body)))
            pieces = [body[start : start + room] for start in range(0, len(body), room)]
            if empty_frame and pieces:
                pieces.insert(0, b"")
            frames += [frame.Body(channel, piece).marshal() for piece in pieces]
    return frames


def header(channel: int, properties: bytes, body_size: int) -> bytes:
    content = struct.pack(">HHQ", 60, 0, body_size) + properties
    return struct.pack(">BHI", 2, channel, len(content)) + content + b"\xce"


@st.composite
def streams(draw: st.DrawFn) -> bytes:
    """The frames of several channels, and heartbeats, between each other in any way."""
    channels = [draw(of_a_channel(channel)) for channel in draw(st.sets(st.sampled_from(CHANNELS), min_size=1))]
    blocked = frame.Method(0, spec.Connection.Blocked("low on memory")).marshal()
    channels.append(draw(st.lists(st.sampled_from([frame.Heartbeat().marshal(), blocked]), max_size=3)))
    order = draw(st.randoms(use_true_random=False))
    stream = []
    while channels := [frames for frames in channels if frames]:
        one = order.choice(channels)
        count = order.choice((1, 3, 20))
        stream += one[:count]
        del one[:count]
    return b"".join(stream)


cuts = st.lists(st.integers(1, 9000), max_size=30)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [long_runs.size(100, 1000)])
def test_any_stream_cut_anywhere_arrives_as_pika_reads_it(examples: int) -> None:
    @settings(max_examples=examples, deadline=None)
    @given(stream=streams(), cuts=cuts)
    def arrives(stream: bytes, cuts: list[int]) -> None:
        wanted = read_by_pika(stream)
        for places in (cuts, list(range(1, 3000))):
            wire = Wire()
            wire.feed(stream, places)
            assert wire.arrived == wanted

    arrives()


@pytest.mark.parametrize("channels", sorted(set(itertools.permutations([1, 1, 1, 2, 2, 2]))), ids=str)
def test_interleaved_messages_are_decoded(channels: tuple[int, ...]) -> None:
    frames = {1: a_message(1, b"[1]"), 2: a_message(2, b"[2]")}
    stream = b"".join(frames[channel].pop(0) for channel in channels)
    wire = Wire()
    wire.feed(stream, [])
    assert wire.arrived == read_by_pika(stream)


@pytest.mark.medium
@settings(max_examples=100, deadline=None)
@given(properties=foreign | plain)
def test_properties_are_read_as_pika_reads_them(properties: bytes) -> None:
    read = _properties(properties)
    received = messages.decode(properties, b"").message
    assert received.id == read.message_id or (not read.message_id and len(received.id) == 26)
    ours = {name: value for name, value in (read.headers or {}).items() if name != messages.PUBLISHED}
    assert received.headers == ours
    if read.timestamp is not None:
        assert int(received.published) == read.timestamp


short = st.binary(max_size=255)
foreign_tables = st.dictionaries(
    short.filter(lambda name: not name.startswith(b"x-")) | short.map(lambda name: b"postroom-" + name[:246]),
    st.binary(max_size=2000) | st.just(b"long" * 20_000),
    max_size=130,
)


@pytest.mark.medium
@settings(max_examples=100, deadline=None)
@given(identity=short, reply_to=short, correlation=short, table=foreign_tables)
def test_whatever_arrives_can_be_buried(
    identity: bytes, reply_to: bytes, correlation: bytes, table: dict[bytes, bytes]
) -> None:
    def field(text: bytes) -> bytes:
        return bytes((len(text),)) + text

    fields = b"".join(field(name) + b"S" + struct.pack(">I", len(its)) + its for name, its in table.items())
    flags = 1 << 13 | 1 << 10 | 1 << 9 | 1 << 7
    headers = struct.pack(">HI", flags, len(fields)) + fields
    properties = headers + field(correlation) + field(reply_to) + field(identity)
    received = messages.decode(properties, b"").message
    again = messages.decode(messages.encode_shortened(received, received.headers), b"").message
    assert again.id == received.id
    letter = make_burial(received.headers, "the reason", "", Moment(0.0, "host", 0.0))
    assert messages.decode(messages.encode_shortened(received, letter.headers), b"").message.headers[h.REASON]


def test_ids_that_are_not_utf8_stay_different() -> None:
    def identity(text: bytes) -> str:
        return messages.decode(struct.pack(">HB", 1 << 7, len(text)) + text, b"").message.id

    assert identity(b"caf\xe9") == "caf\\xe9"
    long = [b"\xff" * 254 + last for last in (b"a", b"b", b"\xff")]
    assert len({identity(text) for text in long}) == 3


# What is wrong


def a_message(channel: int, body: bytes = b"{}", size: int | None = None) -> list[bytes]:
    return [
        frame.Method(channel, spec.Basic.Deliver("me", 7, False, "", "queue")).marshal(),
        header(channel, b"\0\0", len(body) if size is None else size),
        frame.Body(channel, body).marshal(),
    ]


SHORT_HEADER = struct.pack(">BHIHHQ", 2, 1, 12, 60, 0, 90) + b"\xce"


@pytest.mark.parametrize("cuts", [[], list(range(1, 500))])
@pytest.mark.parametrize("number", [0, 1, 2])
def test_a_wrong_end_mark_ends_the_connection(number: int, cuts: list[int]) -> None:
    frames = a_message(1)
    frames[number] = frames[number][:-1] + b"\xcd"
    wire = Wire()
    with pytest.raises(MalformedFrame):
        wire.feed(b"".join(a_message(1) + frames), cuts)
    assert [entry[1] for entry in wire.arrived[1]] == [7]


@pytest.mark.parametrize("cuts", [[], list(range(1, 500))])
@pytest.mark.parametrize(
    "frames",
    [
        a_message(1, b"{}", 1),
        [a_message(1)[0], a_message(1)[2]],
        a_message(1)[1:],
        [*a_message(1, b"{}", 5), a_message(1)[1]],
        [a_message(1)[0], SHORT_HEADER, a_message(1, b"x" * 90)[2]],
        [struct.pack(">BHI", 1, 1, 5) + b"\0\x3c\0\x3c\xff\xce"],
        [struct.pack(">BHI", 1, 1, 4) + b"\0\x3c\0\x63\xce"],
        [struct.pack(">BHI", 3, 1, 1 << 31)],
        [b"\x63\0\1\0\0\0\1a\xce"],
        [b"AMQP\0\0\x09\x01"],
        [b"HTTP/1.1 400 Bad Request"],
    ],
    ids=[
        "body too long",
        "no header",
        "no method",
        "second header",
        "short header",
        "short deliver",
        "unknown method",
        "huge",
        "unknown kind",
        "another version",
        "another protocol",
    ],
)
def test_a_malformed_message_ends_the_connection(frames: list[bytes], cuts: list[int]) -> None:
    with pytest.raises(MalformedFrame):
        Wire().feed(b"".join(frames), cuts)


def test_a_channel_that_is_closed_begins_anew_under_its_number() -> None:
    wire = Wire()
    wire.feed(b"".join(a_message(1)[:2]), [])
    wire.feed(b"".join(a_message(1)), [])
    assert wire.arrived[1] == [("message", 7, _properties(b"\0\0"), b"{}", b"queue", False, b"me")]


# On a broker


@pytest.fixture
def small_frames(rabbit_node: RabbitNode) -> Iterator[RabbitMQBroker]:
    """As small as RabbitMQ 4.3 allows."""
    rabbit_node.evaluate("application:set_env(rabbit, frame_max, 8192)")
    broker = RabbitMQBroker(rabbit_node.url, None)
    try:
        yield broker
    finally:
        broker.close()
        rabbit_node.evaluate("application:set_env(rabbit, frame_max, 131072)")


@pytest.fixture
def few_channels(rabbit_node: RabbitNode) -> Iterator[RabbitMQBroker]:
    rabbit_node.evaluate("application:set_env(rabbit, channel_max, 8)")
    broker = RabbitMQBroker(rabbit_node.url, None)
    try:
        yield broker
    finally:
        broker.close()
        rabbit_node.evaluate("application:set_env(rabbit, channel_max, 2047)")


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_more_queues_than_a_connection_has_channels(few_channels: RabbitMQBroker, rabbit_node: RabbitNode) -> None:
    """All are consumed, retried and buried, also after the connections were lost."""
    queues = [f"few-{os.getpid()}-{number}" for number in range(10)]

    def publish() -> None:
        for queue in queues:
            few_channels.publish(queue, [Message(new_id(), b"{}", {}, 1.5)], 0, 30)

    async def body(hold: RabbitMQSession, recorder: Recorder) -> None:
        for queue in queues:
            hold.subscribe(queue, 5)
        for _ in range(2):
            await asyncio.to_thread(publish)
            await recorder.until(lambda: {each.queue for each in recorder.deliveries} == set(queues))
            assert all(await asyncio.gather(*(hold.bury(each, {}) for each in recorder.deliveries)))
            recorder.deliveries.clear()
            regained = recorder.kinds().count("regained")
            rabbit_node.evaluate(CLOSE_CONNECTIONS)
            await recorder.until(lambda: recorder.kinds().count("regained") > regained)  # noqa: B023

    consuming(few_channels, body)
    assert [few_channels.figures(queue).dead for queue in queues] == [2] * 10


@pytest.mark.medium
@pytest.mark.rabbitmq
def test_bodies_of_any_size_arrive_in_frames_of_8_kib(small_frames: RabbitMQBroker) -> None:
    queue = f"frames-{os.getpid()}-{next(numbers)}"
    sizes = [0, 1, 8183, 8184, 8185, 16_368, 16_369, 100_000, 2**20, 300]
    sent = [Message(new_id(), random.Random(size).randbytes(size), {}, 1.5) for size in sizes]
    sent.append(Message(new_id(), b"[]", {"note": "x" * 2000, "b": True}, 2.5))
    small_frames.publish(queue, sent, 0, 30)

    async def body(hold: RabbitMQSession, recorder: Recorder) -> None:
        hold.subscribe(queue, 5)
        recorder.act = hold.ack
        await recorder.until(lambda: len(recorder.deliveries) == len(sent))
        assert hold._link.connection is not None
        assert hold._link.connection.max_frame == 8192
        assert [delivery.message for delivery in recorder.deliveries] == sent

    consuming(small_frames, body)
    assert small_frames.figures(queue).ready == 0


def test_deferred_frames_are_sent_together_and_are_never_overtaken() -> None:
    async def main() -> None:
        ours, theirs = socket.socketpair(type=socket.SOCK_DGRAM)  # each system call arrives as one datagram
        theirs.setblocking(False)
        transport = SocketTransport(asyncio.get_running_loop(), ours, Decoder({}, ignore), ignore)
        with theirs:
            transport.write_soon(b"a")
            transport.write_soon(b"b")
            await asyncio.sleep(0)
            assert theirs.recv(10) == b"ab"
            transport.write_soon(b"c")
            transport.write([b"d"])
            assert theirs.recv(10) == b"cd"
            transport.close()

    asyncio.run(main())
