"""Sends jobs from the outbox to the broker, if the process that committed them could not send them.

Workers do this too, so you need it only to forward jobs while no worker runs. It runs until SIGTERM.
"""

import logging
import os
import select
import signal
from typing import Any

from postroom.base.system.child_processes import stop_signals
from postroom.errors import SettingsError
lazy from postroom.base.system.child_processes import reset_inherited_signals
lazy from postroom.core.relay.relay import relay
lazy from postroom.core.relay.sources import sources
lazy from postroom.operate.import_application import load_application

from .app_and_broker import application_for
lazy from .log import log_to_stderr

log = logging.getLogger("postroom")


def add_arguments(parser: Any) -> None:
    parser.add_argument("--json", action="store_true", help="log one JSON object per line")
    parser.add_argument(
        "--create-tables",
        action="store_true",
        help="create the outbox, the inbox and the table of results if they are missing, and exit. In Django, use "
        "manage.py migrate",
    )


def run(args: Any) -> None:
    app = application_for(args)
    reset_inherited_signals()
    log_to_stderr(as_json=args.json)
    load_application(app)
    outboxes = sources()
    if not outboxes:
        raise SettingsError(
            f"{app} has no outbox. Outside Django, the setting outbox must name a function that opens a connection "
            "to the database. With SQLAlchemy, you can instead call bind() with the engine when the application is "
            "imported, before any lifespan starts"
        )
    if args.create_tables:
        for outbox in outboxes:
            database = outbox.open()
            database.create_tables()
            database.close()
        return
    # Signals write into a pipe, because a handler must not take a lock that the interrupted thread may hold.
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer)
    for number in stop_signals():
        signal.signal(number, lambda *_: None)
    log.info("relaying the outbox of %s", ", ".join(outbox.name for outbox in outboxes))
    relay(outboxes, lambda seconds: bool(select.select([reader], [], [], seconds)[0]))
    log.info("stopped")
