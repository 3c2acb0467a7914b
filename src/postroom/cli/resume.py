"""Resumes a paused queue or group, or a queue that a job's ``Retry`` holds."""

from typing import Any

from postroom.base.text.printable import show

from .app_and_broker import broker_for
from .recording import add_reason, record


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue, or a group of the application")
    add_reason(parser)


def run(args: Any) -> None:
    from postroom.operate.queue_names import require_queues  # --help does without

    broker = broker_for(args)
    for queue in require_queues(broker, args.name):
        broker.resume(queue)
        record(broker, args, "resume", queue, f"resumed {queue}")
        if queue != args.name:
            show(f"resumed {queue}")
    show(f"{args.name} is resumed")
