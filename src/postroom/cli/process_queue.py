"""Runs the jobs of one or more queues until SIGTERM or Ctrl-C.

By default it runs one job of each queue at a time, as Zulip does; ``worker`` runs as many as it can. Choose the
queues with --all, --shared, --queue or -Q.

SIGUSR1 acts like SIGTERM. A second SIGTERM, or SIGQUIT, ends the grace period.

SIGHUP reloads your code: new executors take over when they are ready, and if they cannot start, the old code keeps
running. A process that was started in a terminal stops on SIGHUP instead.

Restart the worker after upgrading Postroom. Otherwise it may stop gracefully with status 1 when it next imports your
code.
"""

import os
from typing import Any

from .consumer_options import add_consumer_options, celery_queues, run_consumer


def add_arguments(parser: Any) -> None:
    selection = parser.add_mutually_exclusive_group(required=True)
    selection.add_argument("--queue", metavar="Q", action="append", help="this queue; can be repeated")
    selection.add_argument("--queue_name", metavar="Q", help="Zulip's name for --queue")
    selection.add_argument(
        "--multi_threaded", metavar="Q", action="extend", nargs="+", help="these queues, as in Zulip"
    )
    selection.add_argument("--all", action="store_true", help="every queue whose jobs the application can run")
    selection.add_argument("--shared", action="store_true", help="the same, without queues declared dedicated=True")
    selection.add_argument("-Q", "--queues", metavar="A,B", help="these queues of Celery's, as in celery worker -Q")
    parser.add_argument("--worker_num", metavar="N", type=int, help="what worker classes see as self.worker_num")
    add_consumer_options(parser, is_worker=False)


def run(args: Any) -> int:
    from postroom.core.consumer.queue_selection import QueueSelection  # --help does without

    queues = list(args.queue or args.multi_threaded or ())
    if args.queue_name is not None:
        queues = [args.queue_name]
    if args.queues is not None:
        queues = celery_queues(args.queues)
    if args.worker_num is not None:
        from postroom.core.queues.class_attributes import WORKER_NUM

        os.environ[WORKER_NUM] = str(args.worker_num)
    return run_consumer(args, QueueSelection(queues=queues, only_shared=args.shared), is_worker=False)
