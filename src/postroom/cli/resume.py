"""Resumes a paused queue, flow or group, or a queue that a job's ``Retry`` holds.

Paused and held keys stay so until you name them with ``--key``, and so does a queue that was paused separately from
its group. The job that has asked for a hold keeps its own delay, which ``postroom retry`` ends.
"""

import sys
from typing import Any

from postroom.base.policy.controls import Setting
from postroom.base.text.printable import safe, show
from postroom.base.wire.reserved_names import ALL_QUEUES
lazy from postroom.operate import pauses
lazy from postroom.operate.events.obstacles import describe_missing_workers
lazy from postroom.operate.queue_names import known_queues

from .app_and_broker import broker_for
from .audit_entries import command_actor
from .pause_targets import add_target, find_queues, resume_queue_command, target_name
lazy from .keys import change_and_record, show_closures


def add_arguments(parser: Any) -> None:
    add_target(parser, all_help="end the pause of pause --all; queues with a pause of their own stay paused")


def run(args: Any) -> None:
    name = target_name(args)
    if args.key is not None:
        broker = broker_for(args, args.name)
        show(change_and_record(broker, args, {Setting.PAUSED: None}))
        queues = [name]
    else:
        broker = broker_for(args)
        queues = find_queues(broker, args)
        kept = pauses.resume(broker, name, queues, command_actor(), args.reason)
        for queue in queues:
            if queue != name and queue not in kept:
                show(f"resumed {queue}")
        show("the pause of all queues has ended" if args.all else f"{name} is resumed")
    for queue in known_queues(broker) if args.all else queues:
        if broker.is_paused(queue):
            show(safe(f"the whole queue {queue} is still paused; to resume: {resume_queue_command(queue)}"))
        if not args.all:
            show_closures(broker, queue)
    if args.all and (warning := describe_missing_workers(broker)):
        show(safe(warning), file=sys.stderr)
    if broker.is_paused(ALL_QUEUES):
        show(f"everything is still paused, so no job starts; to resume: {resume_queue_command(ALL_QUEUES)}")
