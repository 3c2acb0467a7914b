"""Runs the workers of one or more queues until SIGTERM or Ctrl-C.

Choose the queues with --all, --shared, --queue or -Q.

SIGUSR1 acts like SIGTERM. A second SIGTERM, or SIGQUIT, ends the grace period.

SIGHUP reloads your code: new executors take over when they are ready, and if they cannot start, the old code keeps
running. A process that was started in a terminal stops on SIGHUP instead.

Restart the consumer after upgrading Postroom. Otherwise it may stop gracefully with status 1 when it next imports
your code.
"""

import os
import sys
from typing import TYPE_CHECKING, Any

from postroom.base.settings import DEFAULT_GRACE
from postroom.base.wire.reserved_names import celery_queue

from .app_and_broker import application_for
from .errors import UsageError
from .input import add_pool_size, address, pool_flags, seconds, up_to

if TYPE_CHECKING:
    from postroom.core.consumer.choice import Choice

KILL_AFTER = 8.0
LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL", "FATAL")


def add_arguments(parser: Any) -> None:
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--queue", metavar="Q", action="append", help="this queue; can be repeated")
    which.add_argument("--queue_name", metavar="Q", help="Zulip's name for --queue")
    which.add_argument("--multi_threaded", metavar="Q", action="extend", nargs="+", help="these queues, as in Zulip")
    which.add_argument("--all", action="store_true", help="every queue that has a worker")
    which.add_argument("--shared", action="store_true", help="the same, without queues declared dedicated=True")
    which.add_argument("-Q", "--queues", metavar="A,B", help="these queues of Celery's, as in celery worker -Q")
    parser.add_argument("--worker_num", metavar="N", type=int, help="what worker classes see as self.worker_num")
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
        metavar="SECONDS",
        type=seconds,
        help=f"time for running events to finish at shutdown; by default {DEFAULT_GRACE:g}, "
        "or unlimited while a Celery task runs",
    )
    parser.add_argument(
        "--kill-after",
        metavar="SECONDS",
        type=seconds,
        help=f"time from an event's timeout or cancellation until its executor may be killed; "
        f"{KILL_AFTER:g} by default, or --grace if less. A hard_timeout or Celery's time_limit takes precedence",
    )
    parser.add_argument(
        "--no-fork", action="store_true", help="import the application in each executor, instead of forking executors"
    )
    parser.add_argument(
        "--each", action="store_true", help="print a line for each finished event, even if stdout is not a terminal"
    )
    parser.add_argument(
        "--json",
        action="store_true",
        help="log one JSON object per line, with time, level and message, and if known queue, event, attempt, "
        "next_try, logger and exception",
    )
    parser.add_argument(
        "--verbose",
        action="store_true",
        help="also log a line for each finished event. Payloads are not logged, but exception messages can quote "
        "them",
    )
    parser.add_argument(
        "--health",
        metavar="[HOST:]PORT",
        type=address,
        help="serve GET /healthz: 200, or 503 if events have waited for this consumer for a minute and none has "
        "arrived, or if that check hangs. With --in-process, always 200",
    )
    parser.add_argument(
        "--until-empty",
        action="store_true",
        help="exit when nothing is ready or running, or with status 1 if the queues may not be empty",
    )
    parser.add_argument(
        "--in-process",
        action="store_true",
        help="run the workers in this process, for debuggers or coverage: without most timeouts, reloading or status "
        "reports",
    )


def run(args: Any) -> int:
    """Runs a consumer. Only its executors import the application, unless ``--in-process`` is given."""
    sized = bool(pool_flags(args) or args.concurrency)
    if sized and args.in_process:
        raise UsageError(
            "--in-process runs one event at a time, in this process: leave out --processes and --threads"
        )
    app = application_for(args)
    named = list(args.queue or args.multi_threaded or [args.queue_name])
    queues: Choice = "all" if args.all else "shared" if args.shared else named
    if args.queues is not None:
        queues = [celery_queue(name.strip()) for name in args.queues.split(",") if name.strip()]
        if not queues:
            raise UsageError("-Q names no queue: write it as in -Q celery,mail")
    if args.loglevel is not None:
        os.environ["CELERY_LOG_LEVEL"] = args.loglevel  # Celery passes it to its own processes in this way
    flags = {} if args.broker is None else {"broker": args.broker}
    from postroom.base.system.child_processes import hear_signals, restore_python_path

    from .log import log_to_stderr

    if args.worker_num is not None:
        from postroom.core.queues.class_attributes import WORKER_NUM

        os.environ[WORKER_NUM] = str(args.worker_num)
    hear_signals()
    style = log_to_stderr(args.json, args.verbose)
    each = args.each or sys.stdout.isatty()
    if args.in_process:
        from postroom.core.consumer import in_process
        from postroom.core.executor import worker_log
        from postroom.core.runtime.runtime import current
        from postroom.operate import load_application

        restore_python_path()
        workers_log = worker_log.log_to_stderr(style)
        current().extensions.awaits_startup = True
        load_application(app)
        workers_log.imported()
        return in_process.run(app, queues, flags, each, args.health, args.until_empty)
    import asyncio

    from postroom.base.policy.startup import PoolFlags
    from postroom.core.consumer.consumer import Options, consume
    from postroom.core.consumer.pool_size import cores

    grace = DEFAULT_GRACE if args.grace is None else args.grace
    kill_after = min(KILL_AFTER, grace) if args.kill_after is None else args.kill_after
    pool = PoolFlags(args.processes, args.threads, args.concurrency, cores())
    options = Options(
        app, queues, flags, args.grace, each, args.health, style, kill_after, pool, not args.no_fork, args.until_empty
    )
    return asyncio.run(consume(options, _watch))


async def _watch(*given: Any) -> None:
    from postroom.operate.health import send_alerts  # imported only if the setting alerts is used

    await send_alerts(*given)
