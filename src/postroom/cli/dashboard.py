"""Serves the web dashboard, where you can inspect queues and workers and retry failed jobs, until SIGTERM.

It needs the extra ``postroom[dashboard]``. A Django project serves the dashboard itself. With ``--app``, it can also
enqueue jobs.

The command prints a URL with a token that is new at each start. Anyone who has the token may do everything except
read emails. So keep the dashboard on 127.0.0.1, and open it through SSH: ``ssh -L 8010:127.0.0.1:8010 HOST``.
"""

import signal
import threading
from contextvars import Context
from typing import Any

from postroom.base.settings import DJANGO
from postroom.base.text.printable import show
from postroom.errors import PostroomError

from .app_and_broker import broker_for, settings_for
from .errors import UsageError
from .input import address, url
lazy from .log import log_to_stderr


def add_arguments(parser: Any) -> None:
    parser.add_argument(
        "--listen",
        metavar="[HOST:]PORT",
        type=address,
        default=("127.0.0.1", 8010),
        help="where browsers connect; by default 127.0.0.1:8010",
    )


def run(args: Any) -> None:
    if args.app == DJANGO:
        raise UsageError(
            "a Django project shows the dashboard itself: add path("
            '"queues/", include("postroom.django.dashboard.urls")) to its URLs'
        )
    settings_for(args)
    standalone = args.load_dashboard()  # ``postroom.__main__`` provides it
    app, token = standalone.application()
    broker_for(args)
    log_to_stderr()
    host, port = args.listen
    try:
        server = standalone.server(app, host, port)
    except OSError as error:
        reason = error.strerror or error
        raise PostroomError(f"cannot listen on {host}:{port} ({reason}): give another port with --listen") from None
    for number in (signal.SIGTERM, signal.SIGINT):
        # `shutdown` waits for this thread.
        signal.signal(number, lambda *_: threading.Thread(target=server.shutdown, context=Context()).start())
    show(f"{url(host, port)}/?token={token}", flush=True)
    server.serve_forever()
