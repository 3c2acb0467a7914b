"""Starts ``postroom worker``, and takes the flags of Zulip's command as well.

Choose the queues with --all, --shared, --queue or -Q. SIGUSR1 acts like SIGTERM.
"""

import os
from typing import Any

lazy from postroom.core.consumer.queue_selection import QueueSelection
lazy from postroom.core.queues.class_attributes import WORKER_NUM

from . import worker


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
    worker.add_options(parser)


def run(args: Any) -> int:
    queues = list(args.queue or args.multi_threaded or ())
    if args.queue_name is not None:
        queues = [args.queue_name]
    if args.queues is not None:
        queues = worker.celery_queues(args.queues)
    if args.worker_num is not None:
        os.environ[WORKER_NUM] = str(args.worker_num)
    return worker.serve(args, QueueSelection(queues=queues, only_shared=args.shared))
