"""People write in the chat while its live servers, consumers and executors are killed.

One message in ten goes to a channel that does not exist, and one in ten is published twice, as two tabs do. Held if
each author hears what became of each message, and it is true: what is done is in the database once, and was shown to
others once; what has failed is nowhere.
"""

import asyncio
import random
import subprocess
from collections import Counter
from contextlib import suppress
from typing import Final

from soaks.live_resume import Proxy, Servers, now_and_then
from testbed.chat import QUEUE, Chat
from testbed.live_client import LiveClient, Reload
from testbed.live_server import position
from testbed.result import Result, progress
from testbed.scene import Scene, kill, scene, serving_executors_of
from testbed.waiting import TIMEOUT

NOWHERE: Final = 0
"""No channel has this id."""


def run(broker: str = "sqlite", short: bool = False) -> Result:
    """50 people write 1,000 messages in a minute, while 12 live servers and 20 workers are killed. In the short form
    10 people write 50 messages, and 1 server and 2 workers are killed."""
    result = Result(f"message-kill-{broker}")
    people, each, seconds, servers, workers = (10, 5, 5.0, 1, 2) if short else (50, 20, 60.0, 12, 20)
    with scene(broker) as here:
        chat = Chat(here, people + 1)
        asyncio.run(_soak(here, chat, each, seconds, (servers, workers), result))
        if not result.held:
            progress(here.log()[-6000:])
    return result


async def _soak(here: Scene, chat: Chat, each: int, seconds: float, kills: tuple[int, int], result: Result) -> None:
    servers = Servers(chat.live_server)
    workers = Workers(chat)
    chat.relay()
    await servers.start()
    since = await position(servers.ports[0])
    url = f"http://127.0.0.1:{await Proxy(servers.ports).open()}/live/"
    reader, *writers = chat.people
    shown: Counter[str] = Counter()
    reading = asyncio.create_task(_read(url, chat.token(reader, "team:1"), since, shown))
    everybody = [Writer(chat, url, since, user, each, seconds) for user in writers]
    faults = [
        asyncio.create_task(now_and_then(kills[0], seconds, servers.kill_one)),
        asyncio.create_task(now_and_then(kills[1], seconds, workers.kill_one)),
    ]
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds + 2 * TIMEOUT):
            await asyncio.gather(*(writer.write() for writer in everybody))
    await asyncio.gather(*faults)
    posted = Counter(chat.messages())
    written = [text for writer in everybody for text in writer.texts.values()]
    with suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT):
            while any(posted[text] > shown[text] for text in written):
                await asyncio.sleep(0.1)
    await asyncio.sleep(0.5)  # for what should not come
    reading.cancel()
    told = {writer.texts[event]: state for writer in everybody for event, state in writer.told.items()}
    result.note(
        written=len(written),
        done=sum(state == "done" for state in told.values()),
        failed=sum(state == "failed" for state in told.values()),
        servers_killed=servers.kills,
        workers_killed=workers.kills,
        told_to_reload=sum(writer.reloads for writer in everybody),
    )
    result.at_most("told_nothing", len(written) - len(told), 0)
    result.at_most("posted_twice", sum(posted[text] > 1 for text in written), 0)
    result.at_most("shown_twice", sum(shown[text] > 1 for text in written), 0)
    result.at_most("told_wrongly", sum((state == "done") != (posted[text] > 0) for text, state in told.items()), 0)
    result.at_most("posted_but_not_shown", sum(posted[text] > 0 and not shown[text] for text in written), 0)
    result.at_least("posted", sum(posted[text] for text in written), 0.8 * len(written))


async def _read(url: str, token: str, since: str, shown: Counter[str]) -> None:
    """Counts the messages that somebody else's page shows."""
    async with LiveClient(url, token, since) as client:
        async for event in client:
            if event.get("type") == "message":
                shown[event["html"].removeprefix("<p>").removesuffix("</p>\n")] += 1


class Writer:
    """A page whose user writes now and then. ``texts`` and ``told``, the last state that it heard, are by event."""

    def __init__(self, chat: Chat, url: str, since: str, user: int, messages: int, seconds: float) -> None:
        self.texts = {f"{user}:{number}": f"message {number} of {user}" for number in range(messages)}
        self.told: dict[str, str] = {}
        self.reloads = 0
        self._chat = chat
        self._pause = seconds / messages
        self._client = LiveClient(url, chat.token(user), since)

    async def write(self) -> None:
        """Returns when it knows what became of each message."""
        async with self._client:
            listening = asyncio.create_task(self._listen())
            for event_id in self.texts:
                await asyncio.sleep(random.uniform(0, 2) * self._pause)
                await self._publish(event_id)
                if random.random() < 0.1:
                    await self._publish(event_id)
            await listening

    async def _publish(self, event_id: str) -> None:
        channel = NOWHERE if event_id.endswith("3") else self._chat.channel
        await self._client.publish(QUEUE, {"channel": channel, "text": self.texts[event_id]}, event_id)

    async def _listen(self) -> None:
        while len(self.told) < len(self.texts):
            try:
                async for event in self._client:
                    outcome = event["live:publish"]
                    self.told[outcome["id"]] = outcome["state"]
                    if len(self.told) == len(self.texts):
                        return
            except Reload:  # as a page does
                self.reloads += 1
                for event_id in self.texts.keys() - self.told.keys():
                    await self._publish(event_id)


class Workers:
    """Two consumers, which are started again when they were killed."""

    def __init__(self, chat: Chat) -> None:
        self.kills = 0
        self._chat = chat
        self._consumers = [chat.consumer("--queue", QUEUE) for _ in range(2)]

    async def kill_one(self) -> None:
        """One of them, or only its executor."""
        place = random.randrange(2)
        consumer = self._consumers[place]
        async with asyncio.timeout(TIMEOUT):
            while not (executors := serving_executors_of(consumer.pid)):  # it starts
                await asyncio.sleep(0.05)
        self.kills += 1
        if random.random() < 0.5:
            kill(executors[0])
            return
        await asyncio.to_thread(self._kill, consumer)
        self._consumers[place] = self._chat.consumer("--queue", QUEUE)

    def _kill(self, consumer: subprocess.Popen[bytes]) -> None:
        kill(consumer.pid)
        consumer.wait()
