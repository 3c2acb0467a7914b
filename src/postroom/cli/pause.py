"""Stops starting the jobs of a queue or a group on all machines, until you run resume. You can still enqueue jobs.

Running jobs finish, and the pause lasts across restarts. The warning about a forgotten pause names you and your
``--reason``.
"""

from typing import Any

from postroom.base.policy.controls import Setting
from postroom.base.text.printable import show

from .app_and_broker import broker_for, broker_with_queue
from .audit_entries import add_reason, record
from .verbs import typed


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue, or a group of the application")
    parser.add_argument("--key", metavar="K", help="only this key of the queue, such as a tenant's id")
    add_reason(parser)


def run(args: Any) -> None:
    from postroom.operate.queue_names import require_queues  # --help does without

    from .keys import change_and_record, resume_command, show_steps_apart

    if args.key is not None:
        confirmation = change_and_record(broker_with_queue(args), args, {Setting.PAUSED: True})
        show(f"{confirmation}; to resume: {resume_command(args.name, args.key)}")
        return
    broker = broker_for(args)
    for queue in require_queues(broker, args.name):
        broker.pause(queue)
        record(broker, args, "pause", queue, f"paused {queue}")
        if queue != args.name:
            show(f"paused {queue}")
    show(typed(f"{args.name} is paused; to resume: postroom resume {args.name}"))
    show_steps_apart(args.name, "pause")
