"""Stops starting the jobs of a queue, a flow, a group or all queues, until you run resume.

It returns when the workers have confirmed that they start no more jobs. Running jobs finish, and you can still
enqueue jobs. The pause lasts across restarts. The warning about a forgotten pause names you and your ``--reason``.
"""

import sys
from typing import TYPE_CHECKING, Any, Final

from postroom.base.formatting import format_duration, format_names, pluralize
from postroom.base.policy.controls import Setting
from postroom.base.text.printable import safe, show
from postroom.base.wire.flow_queues import steps_queue
from postroom.errors import PostroomError
lazy from postroom.operate import pauses

from .app_and_broker import broker_for
from .audit_entries import command_actor
from .errors import UsageError
from .input import duration
from .pause_targets import add_target, find_queues, resume_queue_command, target_name
lazy from .keys import change_and_record, resume_command

if TYPE_CHECKING:
    from postroom.operate.pauses import Activity

WAIT_TIMEOUT: Final = 300


def add_arguments(parser: Any) -> None:
    add_target(parser, all_help="all queues, also those that are declared later")
    parser.add_argument("--wait", action="store_true", help="return only when no job runs in the paused queues")
    parser.add_argument(
        "--timeout",
        metavar="DURATION",
        type=duration,
        help=f"with --wait, list what still runs after this time and exit with status 1 (default: {WAIT_TIMEOUT}s)",
    )


def run(args: Any) -> None:
    name = target_name(args)
    if args.timeout is not None and not args.wait:
        raise UsageError("--timeout limits the time of --wait: give both")
    if args.timeout == 0:
        raise UsageError("--timeout 0 leaves the workers no time to answer: give more")
    if args.key is not None:
        if args.wait:
            raise UsageError("--wait concerns whole queues: give it without --key")
        broker = broker_for(args, args.name)
        confirmation = change_and_record(broker, args, {Setting.PAUSED: True})
        pauses.await_key_pause(broker, name)
        show(f"{confirmation}; to resume: {resume_command(name, args.key)}")
        return
    broker = broker_for(args)
    queues = pauses.without_signals(name, find_queues(broker, args))
    watch = pauses.PauseWatch(broker, queues)
    earlier = pauses.pause(broker, name, queues, command_actor(), args.reason)
    subject = "everything" if args.all else name
    if earlier is not None:
        show(safe(f"{subject} was already paused {pauses.describe_pause(earlier)}"))
    for queue in queues:
        if queue != name and earlier is None:
            show(f"paused {queue}")
    show(f"{subject} is paused; to resume: {resume_queue_command(name)}")
    sys.stdout.flush()
    timeout = (args.timeout or WAIT_TIMEOUT) if args.wait else None
    _show_activity(watch.wait(timeout), timeout)
    if args.wait:
        show("no job is running" if args.all else f"no job is running in {format_names(queues)}")
        if any(steps_queue(queue) in queues for queue in queues):
            show(
                "a flow's jobs and child flows in other queues may still be running; --all --wait waits for them too"
            )


def _show_activity(activity: Activity, timeout: float | None) -> None:
    """Says what still runs. Raises PostroomError if a worker has not confirmed the pause, or if the command has
    waited in vain for ``timeout`` seconds."""
    for doubt in activity.unknown:
        show(safe(f"unknown: {doubt}"), file=sys.stderr)
    if timeout is None:
        if activity.busy:
            show(f"still running: {pluralize(sum(report.started for report in activity.busy))}")
        if activity.unknown:
            raise PostroomError("the pause is not confirmed, so jobs may still start. The pause stays in force")
        return
    for report in activity.busy:
        for job in report.running:
            words = filter(None, [report.queue, job.event, job.name])
            show(safe(f"running: {' '.join(words)} for {format_duration(job.seconds)} in {report.consumer}"))
        if unlisted_count := report.in_hand - len(report.running):
            show(safe(f"running: {unlisted_count:,} more of {report.queue} in {report.consumer}"))
    if activity.busy or activity.unknown:
        state = "are still running" if activity.busy else "may still be running"
        raise PostroomError(f"jobs {state} after {format_duration(timeout)}. The pause stays in force")
