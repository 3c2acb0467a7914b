"""What ``worker`` and ``process_queue`` share: most of their options, and the start of the consumer."""

import os
import sys
from typing import TYPE_CHECKING, Any

from postroom.base.settings import default_grace
from postroom.base.wire.reserved_names import celery_queue
from postroom.errors import PostroomError

from .app_and_broker import application_for
from .errors import UsageError
from .input import add_pool_size, address, pool_flags, seconds, up_to

if TYPE_CHECKING:
    from postroom.core.consumer.queue_selection import QueueSelection

KILL_AFTER = 8.0
LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL", "FATAL")


def add_consumer_options(parser: Any, is_worker: bool) -> None:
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
        help=f"time for running jobs to finish at shutdown; by default {default_grace(is_worker=is_worker):g}, "
        "or unlimited while a Celery task runs",
    )
    parser.add_argument(
        "--kill-after",
        metavar="SECONDS",
        type=seconds,
        help=f"time from a job's timeout or cancellation until its executor may be killed; "
        f"{KILL_AFTER:g} by default, or --grace if less. A hard_timeout or Celery's time_limit takes precedence",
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


def celery_queues(names: str) -> list[str]:
    """Returns Postroom's names for the value of ``-Q``. Raises UsageError."""
    queues = [celery_queue(name.strip()) for name in names.split(",") if name.strip()]
    if not queues:
        raise UsageError("-Q names no queue: write it as in -Q celery,mail")
    return queues


def run_consumer(args: Any, queues: "QueueSelection", is_worker: bool) -> int:
    """Runs a consumer, and returns its exit status. With ``--json``, an error that ends it is logged as JSON too."""
    try:
        return _run(args, queues, is_worker=is_worker)
    except PostroomError as error:
        if not args.json:
            raise
        import logging

        from .log import log_to_stderr

        log_to_stderr(as_json=True)
        logging.getLogger("postroom").error("%s", error)
        return 1


def _run(args: Any, queues: "QueueSelection", is_worker: bool) -> int:
    """Runs a consumer. Only its executors import the application, unless ``--in-process`` is given."""
    has_fixed_size = bool(pool_flags(args) or args.concurrency)
    if has_fixed_size and args.in_process:
        raise UsageError("--in-process runs one job at a time, in this process: leave out --processes and --threads")
    app = application_for(args)
    if args.loglevel is not None:
        os.environ["CELERY_LOG_LEVEL"] = args.loglevel  # Celery passes it to its own processes in this way
    flags = {} if args.broker is None else {"broker": args.broker}
    from postroom.base.system.child_processes import reset_inherited_signals, restore_python_path

    from .log import log_to_stderr

    reset_inherited_signals()
    style = log_to_stderr(as_json=args.json, verbose=args.verbose)
    prints_jobs = args.each or sys.stdout.isatty()
    if args.in_process:
        from postroom.core.consumer import in_process
        from postroom.core.executor import handler_log
        from postroom.core.runtime.runtime import current
        from postroom.operate.import_application import load_application

        restore_python_path()
        handlers_log = handler_log.log_to_stderr(style)
        current().extensions.awaits_startup = True
        load_application(app)
        handlers_log.imported()
        return in_process.run(
            app, queues, flags, prints=prints_jobs, health=args.health, until_empty=args.until_empty
        )
    import asyncio

    from msgspec import structs

    from postroom.base.policy.budgets import OPEN_FILES
    from postroom.base.policy.startup import PoolFlags
    from postroom.base.system.container import allow_open_files, cores
    from postroom.core.consumer.consumer import ConsumerOptions, consume
    from postroom.core.consumer.planning.presets import PROCESS_QUEUE, WORKER

    preset = WORKER if is_worker else PROCESS_QUEUE
    grace = preset.grace if args.grace is None else args.grace
    kill_after = min(KILL_AFTER, grace) if args.kill_after is None else args.kill_after
    pool = PoolFlags(args.processes, args.threads, args.concurrency, cores())
    if is_worker:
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
        preset=preset,
        forks=not args.no_fork,
        until_empty=args.until_empty,
        reload=is_worker and args.reload,
    )
    return asyncio.run(consume(options, _send_alerts))


async def _send_alerts(*arguments: Any) -> None:
    from postroom.operate.health.alerts import send_alerts  # imported only if the setting alerts is used

    await send_alerts(*arguments)
