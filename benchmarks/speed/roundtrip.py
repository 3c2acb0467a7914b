"""Messages of the example chat, from one browser to another: through a WebSocket, the queue, its worker, the stream
of live events, and a WebSocket.

The time is from the key Enter in one page until the message is in the other one. Then many people write at once, as
fast as one worker can post.
"""

import asyncio
import random
import shutil
import statistics
import time
from typing import Any

from playwright.sync_api import Page, sync_playwright

from testbed.chat import QUEUE, Chat
from testbed.live_client import LiveClient
from testbed.live_server import position, serving
from testbed.processes import cpu
from testbed.rabbit import free_ports
from testbed.result import Result, progress
from testbed.scene import executors_of, scene
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT

EACH = 50  # messages of a person, which the live server accepts at once

PRESSED = """addEventListener("keydown", ({ key }) => key === "Enter" && (window.pressed = Date.now()), true)"""
SHOWN = """new MutationObserver(() => {
  const text = [...document.querySelectorAll(".message")].at(-1).textContent.trim();
  if (text.startsWith("number ")) (window.shown ??= {})[text] ??= Date.now();
}).observe(document.querySelector(".lines"), { childList: true, subtree: true })"""


def run(broker: str = "sqlite", short: bool = False) -> Result:
    """200 messages between two browsers, and 3,000 of 60 people; 20 and 250 in the short form."""
    result = Result(f"roundtrip-{broker}")
    browsed, people = (20, 5) if short else (200, 60)
    with scene(broker) as here:
        chat = Chat(here, people)
        (port,) = free_ports(1)
        chat.live_server(port)
        consumer = chat.consumer("--queue", QUEUE)
        chat.web_server(port)
        asyncio.run(serving(port))
        times = _between_browsers(chat, browsed)
        result.note(p95_ms=round(statistics.quantiles(times, n=20)[-1], 1), messages=len(times))
        result.aim_at_most("p50_ms", statistics.median(times), 60)
        (executor,) = executors_of(consumer.pid)
        before = cpu(executor)
        rate = asyncio.run(_many_people(chat, port))
        result.aim_at_least("messages_per_second", rate, 300)
        result.note(worker_cpu_ms=round(1000 * (cpu(executor) - before) / (EACH * len(chat.people)), 2))
    return result


def _between_browsers(chat: Chat, messages: int) -> list[float]:
    """Milliseconds for each message."""
    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=shutil.which("chromium-headless-shell"))
        writer, reader = (_signed_in(chromium, chat, f"{name}@example.com") for name in ("demo", "grace"))
        writer.evaluate(PRESSED)
        reader.evaluate(SHOWN)
        times = []
        for number in range(messages):
            text = f"number {number}"
            writer.fill("#text", text)
            writer.press("#text", "Enter")
            pressed = writer.evaluate("window.pressed")
            shown = reader.wait_for_function("text => window.shown?.[text]", arg=text).json_value()
            times.append(shown - pressed)
            time.sleep(random.uniform(0.05, 0.15))  # it may write 10 a second
        chromium.close()
    progress(f"between browsers: {statistics.median(times):.0f} ms")
    return times


def _signed_in(browser: Any, chat: Chat, email: str) -> Page:
    page: Page = browser.new_context(bypass_csp=True).new_page()
    page.set_default_timeout(TIMEOUT * 1000)
    page.goto(f"{chat.url}sign-in/")
    page.fill("[name=username]", email)
    page.fill("[name=password]", "let-me-in-please")
    page.click("main button")
    page.wait_for_function("document.querySelector('.offline')?.hidden && window.live")
    return page


async def _many_people(chat: Chat, port: int) -> float:
    """Messages a second, until each writer has heard that all are posted."""
    since = await position(port)
    start = time.monotonic()
    async with asyncio.timeout(STARTUP_TIMEOUT):
        await asyncio.gather(*(_write(chat, port, since, user) for user in chat.people))
    rate = EACH * len(chat.people) / (time.monotonic() - start)
    progress(f"many people: {rate:.0f} messages a second")
    return rate


async def _write(chat: Chat, port: int, since: str, user: int) -> None:
    async with LiveClient(f"http://127.0.0.1:{port}/live/", chat.token(user), since) as client:
        listening = asyncio.create_task(_hear(client))
        for number in range(EACH):
            payload = {"channel": chat.channel, "text": f"*message* {number} of {user}"}
            await client.publish(QUEUE, payload, f"{user}:{number}")
        await listening


async def _hear(client: LiveClient) -> None:
    """Returns when all are done."""
    done = 0
    async for event in client:
        assert event["live:publish"]["state"] == "done", event
        done += 1
        if done == EACH:
            return
