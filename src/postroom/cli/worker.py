"""Runs the jobs of all queues, or of those that you name, until SIGTERM or Ctrl-C.

It sizes itself: jobs that wait get more threads or tasks, and jobs that compute get more processes, as far as cores,
memory and database connections allow. --processes and --threads give it a fixed size instead.

A second SIGTERM, or SIGQUIT, ends the grace period. SIGHUP reloads your code, except in a terminal, where it stops
the worker.
"""

from typing import TYPE_CHECKING, Any

from .consuming import add_consumer_options, celery_queues, run_consumer
from .errors import UsageError

if TYPE_CHECKING:
    from postroom.core.consumer.choice import Choice


def add_arguments(parser: Any) -> None:
    parser.add_argument("names", metavar="QUEUE", nargs="*", help="only these queues; a job's queue has its name")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--queue", metavar="Q", action="append", help="the same as QUEUE; can be repeated")
    which.add_argument(
        "--all", action="store_true", help="every queue whose jobs the application can run, which is the default"
    )
    which.add_argument("--shared", action="store_true", help="the same, without queues declared dedicated=True")
    which.add_argument("-Q", "--queues", metavar="A,B", help="these queues of Celery's, as in celery worker -Q")
    add_consumer_options(parser, is_worker=True)


def run(args: Any) -> int:
    if args.names and (args.all or args.shared):
        raise UsageError("name queues, or give --all or --shared, but not both")
    named = [*args.names, *(args.queue or ()), *(() if args.queues is None else celery_queues(args.queues))]
    queues: Choice = named or ("shared" if args.shared else "all")
    return run_consumer(args, queues, is_worker=True)
