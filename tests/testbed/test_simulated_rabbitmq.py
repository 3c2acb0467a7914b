"""Plays one script against the simulated RabbitMQ and the real one, and expects the same observations."""

import asyncio
import uuid

import pytest
from pika import spec

from postroom.brokers.rabbitmq import address, connecting
from postroom.brokers.rabbitmq.ack_timeout import parse_version
from postroom.brokers.rabbitmq.amqp.connection import ChannelClosed
from testbed.waiting import TIMEOUT
from tests.core.consumer.simulated import on_simulated_rabbitmq

QUORUM = {"x-queue-type": "quorum", "x-delivery-limit": 100}
# A delivery is its body and its ``x-delivery-count``. Counts are those of ready messages and of consumers.
EXPECTED = {
    "a missing queue": 404,
    "the first window": ["a0", "b0"],
    "a new consumer has a window of its own": ["c0", "d0", "e0"],
    "a cancelled consumer that holds deliveries is counted": (2, 2),
    "it is gone once it has settled them": (3, 1),
    "a returned message comes first": ["a1"],
    "a closed channel returns all that it holds": ["d1", "e1", "a2", "f0", "g0"],
    "without a delivery limit, a returned message comes last": ["a0", "b0", "a1"],
    "consumers take turns": [["a0", "c0"], ["b0", "d0"]],
    "only the first consumer is active": (1, 1),
    "the next one takes over while the cancelled one holds a delivery": ["b0"],
    "returns up to the limit": ["a0", "a1"],
    "the reasons of dead letters": ["delivery_limit", "expired"],
    "a stream from an offset": [(b"b", 1), (b"c", 2)],
    "a direct reply": ["r0"],
    "the exclusive queue of another connection": 405,
    "a closed connection returns what it holds": ["a1"],
}


@on_simulated_rabbitmq
def test_the_simulated_server_plays_the_script(simulated):
    assert asyncio.run(play(simulated.url)) == EXPECTED


@pytest.mark.rabbitmq
@pytest.mark.medium
def test_the_real_server_plays_the_script(rabbit_node):
    assert asyncio.run(play(rabbit_node.url)) == EXPECTED


@pytest.mark.medium
@on_simulated_rabbitmq
def test_workers_share_a_queue_of_the_simulated_server(simulated):
    simulated.consumer("--queue", "plain")
    simulated.consumer("--queue", "plain")
    simulated.until(lambda: simulated.log().count("consuming") >= 2)
    ids = simulated.publish("plain", *({"n": n} for n in range(4)))
    simulated.until(lambda: len(simulated.ns()) == 4)
    assert len({effect["pid"] for effect in simulated.effects("end")}) == 2
    assert simulated.rabbitmq.deliveries("plain") == dict.fromkeys(ids, 1)


async def play(url):
    async with asyncio.timeout(TIMEOUT), await connect(url) as connection:
        if parse_version(connection.version) != (3, 10):
            pytest.skip("the simulated server behaves as RabbitMQ 3.10")
        observed = {}
        for scene in (windows, unlimited, turns, single_active, dead_letters, stream, reply):
            observed |= await scene(await Client.on(connection))
        return observed | await two_connections(await Client.on(connection), url)


async def windows(client):
    observed = {"a missing queue": await client.refusal("missing")}
    queue = await client.queue(QUORUM, "abcdefg")
    old = await client.consume(queue, prefetch=2)
    observed["the first window"] = await client.take(2)
    await client.consume(queue, prefetch=3)
    observed["a new consumer has a window of its own"] = await client.take(3)
    await client.channel.call("basic_cancel", consumer_tag=old)
    observed["a cancelled consumer that holds deliveries is counted"] = await client.channel.counts(queue)
    client.channel.send(spec.Basic.Nack(1, requeue=True))
    client.channel.ack(2)
    observed["it is gone once it has settled them"] = await client.counts_with(queue, consumers=1)
    client.channel.ack(3)
    observed["a returned message comes first"] = await client.take(1)
    await client.channel.close()
    successor = await Client.on(client.connection)
    await successor.counts_with(queue, consumers=0)
    await successor.consume(queue, prefetch=5)
    observed["a closed channel returns all that it holds"] = await successor.take(5)
    return observed


async def unlimited(client):
    await client.consume(await client.queue({"x-queue-type": "quorum"}, "ab"), prefetch=1)
    deliveries = await client.take(1)
    client.channel.send(spec.Basic.Nack(1, requeue=True))
    deliveries += await client.take(1)
    client.channel.ack(2)
    return {"without a delivery limit, a returned message comes last": deliveries + await client.take(1)}


async def turns(client):
    other = await Client.on(client.connection)
    queue = await client.queue(QUORUM)
    await client.consume(queue, prefetch=10)
    await other.consume(queue, prefetch=10)
    client.publish(queue, "abcd")
    return {"consumers take turns": [await client.take(2), await other.take(2)]}


async def single_active(client):
    other = await Client.on(client.connection)
    queue = await client.queue({**QUORUM, "x-single-active-consumer": True}, "ab")
    first = await client.consume(queue, prefetch=1)
    await other.consume(queue, prefetch=1)
    await client.take(1)
    observed = {"only the first consumer is active": await client.channel.counts(queue)}
    await client.channel.call("basic_cancel", consumer_tag=first)
    observed["the next one takes over while the cancelled one holds a delivery"] = await other.take(1)
    return observed


async def dead_letters(client):
    dead = await client.queue(QUORUM)
    arguments = {**QUORUM, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead}
    await client.consume(await client.queue({**arguments, "x-delivery-limit": 1}, "a"), prefetch=1)
    deliveries = []
    for tag in (1, 2):
        deliveries += await client.take(1)
        client.channel.send(spec.Basic.Nack(tag, requeue=True))
    await client.queue({**arguments, "x-message-ttl": 50}, "b")
    await client.consume(dead, prefetch=2)
    reasons = [properties.headers["x-death"][0]["reason"] for _, properties in await client.receive(2)]
    return {"returns up to the limit": deliveries, "the reasons of dead letters": sorted(reasons)}


async def stream(client):
    await client.consume(await client.queue({"x-queue-type": "stream"}, "abc"), 5, arguments={"x-stream-offset": 1})
    entries = [(body, properties.headers["x-stream-offset"]) for body, properties in await client.receive(2)]
    return {"a stream from an offset": entries}


async def reply(client):
    queue = await client.queue(QUORUM)
    await client.consume(queue, prefetch=1)
    await client.consume("amq.rabbitmq.reply-to", prefetch=0, no_ack=True)
    client.publish(queue, "q", reply_to="amq.rabbitmq.reply-to")
    [(_, request)] = await client.receive(1)
    client.publish(request.reply_to, "r")
    return {"a direct reply": await client.take(1)}


async def two_connections(client, url):
    queue = await client.queue(QUORUM, "a")
    async with await connect(url) as connection:
        other = await Client.on(connection)
        exclusive = await other.channel.call("queue_declare", queue="", exclusive=True)
        observed = {"the exclusive queue of another connection": await client.refusal(exclusive.queue)}
        await other.consume(queue, prefetch=1)
        await other.take(1)
    await client.consume(queue, prefetch=1)
    observed["a closed connection returns what it holds"] = await client.take(1)
    return observed


def connect(url):
    return connecting.connect(address.parse(url), address.current_password(url, None), "script")


class Client:
    """A channel that collects its deliveries. Each message has one letter as its body."""

    def __init__(self, channel):
        self.channel = channel
        self.connection = channel.connection
        self._deliveries = asyncio.Queue()
        channel.on_messages = lambda delivered: [self._deliveries.put_nowait(delivery) for delivery in delivered]

    @classmethod
    async def on(cls, connection):
        return cls(await connection.channel())

    async def queue(self, arguments, letters=""):
        """Declares a new queue with these messages, and returns its name."""
        name = uuid.uuid4().hex
        await self.channel.call("queue_declare", queue=name, durable=True, arguments=arguments)
        confirmed = asyncio.Event()
        async with await self.connection.channel() as channel:
            channel.on_confirm = lambda *_: confirmed.set()
            await channel.call("confirm_select")
            for letter in letters:
                confirmed.clear()
                channel.publish("", name, letter.encode())
                await confirmed.wait()
        return name

    def publish(self, queue, letters, **properties):
        for letter in letters:
            self.channel.publish("", queue, letter.encode(), **properties)

    async def consume(self, queue, prefetch, **options):
        await self.channel.call("basic_qos", prefetch_count=prefetch)
        return (await self.channel.call("basic_consume", queue=queue, **options)).consumer_tag

    async def receive(self, number):
        """Returns the bodies and properties of the next deliveries."""
        deliveries = [await self._deliveries.get() for _ in range(number)]
        return [(body, spec.BasicProperties().decode(properties)) for _, properties, body, *_ in deliveries]

    async def take(self, number):
        return [
            f"{body.decode()}{int((properties.headers or {}).get('x-delivery-count', 0))}"
            for body, properties in await self.receive(number)
        ]

    async def counts_with(self, queue, consumers):
        """Returns the queue's counts as soon as it has so many consumers."""
        while True:
            counts = await self.channel.counts(queue)
            if counts[1] == consumers:
                return counts

    async def refusal(self, queue):
        """Returns the reply code with which a passive declaration fails."""
        channel = await self.connection.channel()
        with pytest.raises(ChannelClosed) as raised:
            await channel.call("queue_declare", queue=queue, passive=True)
        return raised.value.code
