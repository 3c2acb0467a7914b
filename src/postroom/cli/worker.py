"""Runs the jobs of all queues, or of the groups and queues that you name, until SIGTERM or Ctrl-C.

It sizes itself: a queue runs eight jobs at a time, and up to 64 while they succeed as quickly as before, as far as
cores, memory and database connections allow. --processes and --threads give it a fixed size instead.

A second SIGTERM, or SIGQUIT, ends the grace period. SIGHUP reloads your code, except in a terminal, where it stops
the worker.

Restart the worker after upgrading Postroom. Otherwise it may stop gracefully with status 1 when it next imports your
code.
"""

import os
import sys
from typing import Any
lazy import asyncio

lazy from msgspec import structs

from postroom.base.settings import DEFAULT_GRACE
from postroom.base.wire.reserved_names import celery_queue
from postroom.errors import PostroomError
lazy from postroom.base.policy.budgets import OPEN_FILES
lazy from postroom.base.policy.startup import PoolFlags
lazy from postroom.base.system.child_processes import reset_inherited_signals, restore_python_path
lazy from postroom.base.system.container import allow_open_files, cores
lazy from postroom.base.system.source_watcher import require_watchfiles
lazy from postroom.core.consumer import in_process
lazy from postroom.core.consumer.consumer import ConsumerOptions, consume
lazy from postroom.core.consumer.queue_selection import QueueSelection
lazy from postroom.core.executor import handler_log
lazy from postroom.core.runtime.runtime import current
lazy from postroom.operate.health.alerts import send_alerts
lazy from postroom.operate.import_application import load_application

from .app_and_broker import application_for
from .errors import UsageError
from .input import add_pool_size, address, memory, positive, seconds, up_to
lazy from .log import log_to_stderr

KILL_AFTER = 8.0
LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL", "FATAL")


def add_arguments(parser: Any) -> None:
    parser.add_argument(
        "names", metavar="NAME", nargs="*", help="only these groups or queues; a job's queue has its name"
    )
    parser.add_argument("--exclude", metavar="NAME", action="append", help="not this group or queue; can be repeated")
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument(
        "--queue", metavar="Q", action="append", help="this queue, and never a group; can be repeated"
    )
    selection.add_argument(
        "--all", action="store_true", help="every queue whose jobs the application can run, which is the default"
    )
    selection.add_argument("--shared", action="store_true", help="the same, without queues declared dedicated=True")
    selection.add_argument("-Q", "--queues", metavar="A,B", help="these queues of Celery's, as in celery worker -Q")
    add_options(parser)


def add_options(parser: Any) -> None:
    """Adds all options but those that select the queues."""
    add_pool_size(parser)
    parser.add_argument(
        "-c",
        "--concurrency",
        metavar="N",
        type=up_to(256),
        help="Celery's name for --processes, or the threads of its worker_pool. By default, Celery's queues share a "
        "pool of worker_concurrency executors, or one for each core",
    )
    parser.add_argument(
        "-l",
        "--loglevel",
        type=str.upper,
        choices=LEVELS,
        metavar="LEVEL",
        help="the level of Celery's log: %(choices)s; WARNING by default",
    )
    parser.add_argument(
        "--grace",
        metavar="DURATION",
        type=seconds,
        help=f"time for running jobs to finish at shutdown; by default {DEFAULT_GRACE:g} seconds, "
        "or unlimited while a Celery task runs, or a Django task without a timeout",
    )
    parser.add_argument(
        "--kill-after",
        metavar="DURATION",
        type=seconds,
        help=f"time from a job's timeout or cancellation until its executor may be killed; {KILL_AFTER:g} seconds "
        "by default, or --grace if less. A hard_timeout or Celery's time_limit takes precedence",
    )
    parser.add_argument(
        "--no-fork", action="store_true", help="import the application in each executor, instead of forking executors"
    )
    parser.add_argument(
        "--each", action="store_true", help="print a line for each finished job, even if stdout is not a terminal"
    )
    parser.add_argument(
        "--json",
        action="store_true",
        help="log one JSON object per line, with time, level and message, and if known queue, event (the job's "
        "id), attempt, next_try, logger and exception",
    )
    parser.add_argument(
        "--verbose",
        action="store_true",
        help="also log a line for each finished job. Arguments are not logged, but exception messages can quote them",
    )
    parser.add_argument(
        "--health",
        metavar="[HOST:]PORT",
        type=address,
        help="serve GET /healthz: 200, or 503 if jobs have waited for this worker for a minute and none has "
        "arrived, or if that check hangs. With --in-process, always 200. GET /readyz also returns 503 until the "
        "worker has reached the broker and can run the jobs of all its queues",
    )
    parser.add_argument(
        "--until-empty",
        action="store_true",
        help="exit when nothing is ready or running, or with status 1 if the queues may not be empty",
    )
    parser.add_argument(
        "--in-process",
        action="store_true",
        help="run the jobs in this process, for debuggers or coverage: without most timeouts, reloading or status "
        "reports",
    )
    parser.add_argument(
        "--reload",
        action="store_true",
        help="for development: reload your code when a Python file is saved, and let breakpoint() outlast a job's "
        "timeout; needs the extra postroom[reload]",
    )
    parser.add_argument(
        "--max-concurrency",
        metavar="N",
        type=up_to(1000),
        help="the most jobs of one queue that run at a time, unless the job declares its own size; by default 64",
    )
    parser.add_argument(
        "--memory",
        metavar="SIZE",
        type=memory,
        help="the memory of the worker with all its processes, such as 512MB or 2GB; by default what its container "
        "or machine has free",
    )
    parser.add_argument(
        "--connections",
        metavar="N",
        type=positive,
        help="how many jobs may use the application's database at a time; by default a share of what it has free. "
        "Each process may hold a few more connections, for the broker and a spare",
    )


def run(args: Any) -> int:
    if args.names and (args.all or args.shared):
        raise UsageError("name queues, or give --all or --shared, but not both")
    queues = list(args.queue or ())
    if args.queues is not None:
        queues += celery_queues(args.queues)
    choice = QueueSelection(names=args.names, queues=queues, excluded=args.exclude or [], only_shared=args.shared)
    return serve(args, choice)


def celery_queues(names: str) -> list[str]:
    """Returns Postroom's names for the value of ``-Q``. Raises UsageError."""
    queues = [celery_queue(name.strip()) for name in names.split(",") if name.strip()]
    if not queues:
        raise UsageError("-Q names no queue: write it as in -Q celery,mail")
    return queues


def serve(args: Any, queues: QueueSelection) -> int:
    """Runs a consumer, and returns its exit status. With ``--json``, an error that ends it is logged as JSON too."""
    _check_options(args)
    try:
        return _run(args, queues)
    except PostroomError as error:
        if not args.json:
            raise
        import logging

        from .log import log_to_stderr

        log_to_stderr(as_json=True)
        logging.getLogger("postroom").error("%s", error)
        return 1


def _check_options(args: Any) -> None:
    has_fixed_size = args.processes or args.threads or args.concurrency
    if has_fixed_size and args.in_process:
        raise UsageError("--in-process runs one job at a time, in this process: leave out --processes and --threads")
    if (has_fixed_size or args.in_process) and (args.max_concurrency or args.memory or args.connections):
        raise UsageError(
            "--max-concurrency, --memory and --connections are for a worker that sizes itself: leave them out, or"
            " leave out --processes, --threads, --concurrency and --in-process"
        )
    if args.reload:
        if args.in_process or args.until_empty:
            raise UsageError("--reload does not work with --in-process or --until-empty: leave one of them out")
        require_watchfiles()


def _run(args: Any, queues: QueueSelection) -> int:
    """Runs a consumer. Only its executors import the application, unless ``--in-process`` is given."""
    app = application_for(args)
    if args.loglevel is not None:
        os.environ["CELERY_LOG_LEVEL"] = args.loglevel  # Celery passes it to its own processes in this way
    flags = {} if args.broker is None else {"broker": args.broker}
    reset_inherited_signals()
    style = log_to_stderr(as_json=args.json, verbose=args.verbose)
    prints_jobs = args.each or sys.stdout.isatty()
    if args.in_process:
        restore_python_path()
        handlers_log = handler_log.log_to_stderr(style)
        current().extensions.awaits_startup = True
        load_application(app)
        handlers_log.imported()
        return in_process.run(
            app, queues, flags, prints=prints_jobs, health=args.health, until_empty=args.until_empty
        )
    grace = DEFAULT_GRACE if args.grace is None else args.grace
    kill_after = min(KILL_AFTER, grace) if args.kill_after is None else args.kill_after
    pool = PoolFlags(args.processes, args.threads, args.concurrency, cores())
    pool = structs.replace(pool, memory=args.memory, connections=args.connections)
    if args.max_concurrency is not None:
        pool = structs.replace(pool, max_concurrency=args.max_concurrency)
    open_files = allow_open_files(OPEN_FILES)
    if open_files < OPEN_FILES:
        pool = structs.replace(pool, open_files=open_files)
    options = ConsumerOptions(
        app=app,
        queues=queues,
        flags=flags,
        grace=args.grace,
        each=prints_jobs,
        health=args.health,
        log=style,
        kill_after=kill_after,
        pool=pool,
        forks=not args.no_fork,
        until_empty=args.until_empty,
        reload=args.reload,
    )
    return asyncio.run(consume(options, _send_alerts))


async def _send_alerts(*arguments: Any) -> None:
    await send_alerts(*arguments)
