"""Runs a worker for all queues, together with the other programs in the settings, and restarts any that exit.

Use it for development and small servers. It also runs a live server if the application needs one. The setting
``programs`` lists the other programs. At shutdown they keep running until the worker has finished its running jobs,
which may need them. Each program then has its own grace period, and is killed 5 seconds after that.

SIGHUP stops them too. Under nohup it reloads the worker instead, and the other programs keep running.
"""

import os
from typing import Any
lazy import asyncio

lazy from postroom.base.system.child_processes import reset_inherited_signals

from .app_and_broker import application_for
from .input import add_worker_size_and_grace, ceiling_flags, pool_flags
lazy from .supervise import run as supervise


def add_arguments(parser: Any) -> None:
    parser.add_argument(
        "--reload",
        action="store_true",
        help="reload the jobs' code when a Python file is saved; needs the extra postroom[reload]. Other "
        "programs must watch for changes themselves",
    )
    parser.add_argument(
        "--json", action="store_true", help="print one JSON object per line, with the program that it came from"
    )
    add_worker_size_and_grace(parser)


def run(args: Any) -> None:
    size_flags = [*pool_flags(args), *ceiling_flags(args)]
    app = application_for(args)
    if args.broker is not None:
        os.environ["POSTROOM_BROKER"] = args.broker  # an argument would be visible to every user
    reset_inherited_signals()
    asyncio.run(supervise.run(app, grace=args.grace, pool=size_flags, reload=args.reload, as_json=args.json))
