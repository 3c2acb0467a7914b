"""``python -m benchmarks.apps.broadcaster PORT``: what one writes by hand with aiohttp instead of ``postroom live``.

It reads the same stream and calls ``send_str`` for each client. It checks no token and keeps nothing, so that who was
away has missed it. Clients are in the audiences ``plain:all`` and ``plain:N``, where N is what they send as ``user``.
"""

import asyncio
import sys
from collections import defaultdict
from contextlib import suppress

import uvloop
from aiohttp import web

from postroom.brokers.connect import connect
from postroom.core.runtime import runtime
from postroom.live.send import EVENTS, TO

clients: defaultdict[str, set[web.WebSocketResponse]] = defaultdict(set)


async def serve(request: web.Request) -> web.WebSocketResponse:
    socket = web.WebSocketResponse(compress=False)
    await socket.prepare(request)
    audiences = "plain:all", f"plain:{request.query['user']}"
    for audience in audiences:
        clients[audience].add(socket)
    async for _ in socket:
        pass
    for audience in audiences:
        clients[audience].discard(socket)
    return socket


async def main() -> None:
    broker = connect(runtime.settings().broker)
    newest = await asyncio.to_thread(broker.newest, EVENTS)
    reader = broker.reader(EVENTS, newest.offset)
    application = web.Application()
    application.router.add_get("/live/", serve)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", int(sys.argv[1]), backlog=4096).start()
    while True:
        for entry in await reader.read():
            text = entry.message.body.decode()
            for socket in list(clients[str(entry.message.headers.get(TO))]):
                with suppress(ConnectionError):
                    await socket.send_str(text)


if __name__ == "__main__":
    uvloop.run(main())
