"""Resumes a paused queue or group, or a queue that a job's ``Retry`` holds.

Paused and held keys stay so until you name them with ``--key``. The job that has asked for a hold keeps its own
delay, which ``postroom retry`` ends.
"""

from typing import Any

from postroom.base.policy.controls import Setting
from postroom.base.text.printable import show

from .app_and_broker import broker_for, broker_with_queue
from .audit_entries import add_reason, record


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue, or a group of the application")
    parser.add_argument("--key", metavar="K", help="only this key of the queue, such as a tenant's id")
    add_reason(parser)


def run(args: Any) -> None:
    from postroom.operate.queue_names import require_queues  # --help does without

    from .keys import change_and_record, show_closures

    if args.key is not None:
        broker = broker_with_queue(args)
        show(change_and_record(broker, args, {Setting.PAUSED: None}))
        show_closures(broker, args.name)
        return
    broker = broker_for(args)
    queues = require_queues(broker, args.name)
    for queue in queues:
        broker.resume(queue)
        record(broker, args, "resume", queue, f"resumed {queue}")
        if queue != args.name:
            show(f"resumed {queue}")
    show(f"{args.name} is resumed")
    for queue in queues:
        show_closures(broker, queue)
