"""Serves live events to browsers.

It needs the extra ``postroom[live]``. ``GET /live/health`` returns 200 with the number of clients, or 503 if the
broker stays unavailable.
"""

import asyncio
import errno
import logging
import os
import sys
from contextlib import suppress
from typing import Any

from postroom.base.system.child_processes import stop_signals
from postroom.base.system.container import allow_open_files
from postroom.core.runtime.runtime import broker, settings
from postroom.errors import PostroomError, SettingsError
lazy from postroom.operate.import_application import load_application

from .app_and_broker import application_for
from .input import address, url
lazy from .log import log_to_stderr

log = logging.getLogger("postroom.live")

RECOMMENDED_OPEN_FILES = 10_000


def add_arguments(parser: Any) -> None:
    parser.add_argument(
        "--listen",
        metavar="[HOST:]PORT",
        type=address,
        help="by default 127.0.0.1, with port 8001 or that of a live_url such as :8002/live/",
    )
    parser.add_argument("--json", action="store_true", help="log one JSON object per line")


def run(args: Any) -> None:
    app = application_for(args)
    log_to_stderr(as_json=args.json)
    try:
        from postroom.live.server import LiveServer
    except ImportError as error:
        raise PostroomError(f"live events need further packages: pip install 'postroom[live]' ({error})") from None
    load_application(app)
    current = settings()
    if current.live_secret is None:
        raise SettingsError(
            f"{app} has no live events: set live_secret, or in Django LIVE_AUDIENCES, which says who may receive what"
        )
    _allow_many_connections()
    host, port = args.listen or ("127.0.0.1", current.live_port)
    server = LiveServer(broker(), current.live_secret, current.live_origins)
    try:
        from uvloop import new_event_loop
    except ImportError:
        from asyncio import new_event_loop  # type: ignore[assignment]
    try:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(_serve(server, host, port))
    except OSError as error:
        if error.errno not in (errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EACCES):
            raise
        raise PostroomError(
            f"cannot listen on {host}:{port} ({os.strerror(error.errno)}): give another port with --listen, or in the"
            ' setting live_url, such as ":8002/live/"'
        ) from None


def _allow_many_connections() -> None:
    limit = allow_open_files(sys.maxsize)
    if limit < RECOMMENDED_OPEN_FILES:
        log.warning(
            "this process may have %d connections at most, and each open page needs one. To serve more, raise the "
            "limit of open files (ulimit -n)",
            limit,
        )


async def _serve(server: Any, host: str, port: int) -> None:
    serving = asyncio.ensure_future(
        server.run(host, port, lambda: log.info("serving live events on %s/live/", url(host, port)))
    )
    for number in stop_signals():
        asyncio.get_running_loop().add_signal_handler(number, serving.cancel)
    with suppress(asyncio.CancelledError):
        await serving
    log.info("stopped")
