"""Prints the metrics of the queues, of the workers on all hosts and of the outbox, in Prometheus's text format."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from postroom.base.formatting import first_line
from postroom.base.system.child_processes import stop_signals
from postroom.base.text.printable import show
from postroom.errors import PostroomError
lazy from postroom.base.system.endpoint import serve
lazy from postroom.operate.health.backlog import backlog_as_json
lazy from postroom.operate.health.exporter import Exporter
lazy from postroom.operate.health.metrics import MetricsReader
lazy from postroom.operate.health.problems import ProblemFinder
lazy from postroom.operate.health.prometheus import PROMETHEUS_CONTENT_TYPE, prometheus_text

from .app_and_broker import broker_for
from .input import address, url

LISTEN: Final = ("127.0.0.1", 8009)
READ_TIMEOUT: Final = 30.0  # seconds to read today's metrics from the broker


def add_arguments(parser: Any) -> None:
    parser.add_argument(
        "--serve",
        metavar="[HOST:]PORT",
        nargs="?",
        const=LISTEN,
        type=address,
        help="serve GET /metrics and GET /backlog until SIGTERM; by default at 127.0.0.1:8009",
    )
    parser.add_argument(
        "--exclude",
        metavar="NAME",
        action="append",
        help="a group or queue that /backlog does not count for the shared worker; can be repeated",
    )


def run(args: Any) -> None:
    broker = broker_for(args)
    finder = ProblemFinder(broker)
    history = MetricsReader(broker, only_today=True)
    try:
        if args.serve is not None:
            exporter = Exporter(broker, partial(prometheus_text, broker, history, finder))
            read_backlog = partial(backlog_as_json, broker, args.exclude or ())
            asyncio.run(_serve(args.serve, exporter.scrape, read_backlog, PROMETHEUS_CONTENT_TYPE))
            return
        if not history.wait(READ_TIMEOUT):
            reason = first_line(history.problem) or f"it takes longer than {READ_TIMEOUT:g} s"
            show(f"postroom: the workers' counters cannot be read: {reason}", file=sys.stderr)
        show(prometheus_text(broker, history, finder), end="")
    finally:
        history.close()


async def _serve(
    listen: tuple[str, int], scrape: Callable[[], Awaitable[str]], read_backlog: Callable[[], str], content_type: str
) -> None:
    stopped = asyncio.Event()
    one_at_a_time = asyncio.Lock()

    async def backlog() -> str:
        async with one_at_a_time:
            return await asyncio.to_thread(read_backlog)

    async def page(read: Callable[[], Awaitable[str]]) -> tuple[int, str]:
        try:
            return 200, await read()
        except PostroomError as error:
            return 503, f"{error}\n"

    for number in stop_signals():
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    server = await serve(
        listen, {"/metrics": partial(page, scrape), "/backlog": partial(page, backlog)}, content_type
    )
    show(f"serving metrics on {url(*listen)}/metrics", flush=True)
    await stopped.wait()
    server.close()
