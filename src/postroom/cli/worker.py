"""Runs the jobs of all queues, or of the groups and queues that you name, until SIGTERM or Ctrl-C.

It sizes itself: a queue runs eight jobs at a time, and up to 64 while they succeed as quickly as before, as far as
cores, memory and database connections allow. --processes and --threads give it a fixed size instead.

A second SIGTERM, or SIGQUIT, ends the grace period. SIGHUP reloads your code, except in a terminal, where it stops
the worker.
"""

from typing import Any

from .consumer_options import add_consumer_options, celery_queues, run_consumer
from .errors import UsageError
from .input import memory, positive, up_to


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
    add_consumer_options(parser, is_worker=True)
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
    has_fixed_size = args.processes or args.threads or args.concurrency or args.in_process
    if has_fixed_size and (args.max_concurrency or args.memory or args.connections):
        raise UsageError(
            "--max-concurrency, --memory and --connections are for a worker that sizes itself: leave them out, or"
            " leave out --processes, --threads, --concurrency and --in-process"
        )
    if args.reload:
        if args.in_process or args.until_empty:
            raise UsageError("--reload does not work with --in-process or --until-empty: leave one of them out")
        from postroom.base.system.source_watcher import require_watchfiles

        require_watchfiles()
    from postroom.core.consumer.queue_selection import QueueSelection  # --help does without

    queues = list(args.queue or ())
    if args.queues is not None:
        queues += celery_queues(args.queues)
    choice = QueueSelection(names=args.names, queues=queues, excluded=args.exclude or [], only_shared=args.shared)
    return run_consumer(args, choice, is_worker=True)
