"""Lists, shows, requeues or drops dead letters.

``dead`` counts them by queue and error. Errors that differ only in ids, numbers, slugs, user names, paths and quoted
texts are usually one group, but codes such as ``status 503`` are usually kept apart. ``dead list Q`` lists
those of a queue, and ``dead show Q ID`` shows one with its payload and traceback.

``dead requeue Q`` sends dead letters back to their queue and resets their attempt counts, and ``dead drop Q`` deletes
them. Select them by id (a unique prefix is enough) or with a flag. With ``--error``, ``--payload``, ``--name``,
``--since`` or ``--until`` you can omit Q to search all queues.

If ``requeue`` is interrupted on RabbitMQ, nothing is lost, but up to 500 jobs may be both in their queue and among
the dead letters.
"""

import sys
from typing import Any

import msgspec

from postroom.base.formatting import (
    first_line,
    format_count,
    format_payload,
    format_time,
    payload_fields,
    pluralize,
    prefix_with_name,
)
from postroom.base.policy.error_groups import prefix_with_step
from postroom.base.text.printable import json_line, safe, safe_lines, show
from postroom.base.text.shell import shell_command
from postroom.base.wire import headers as h
from postroom.base.wire.letter import Letter
from postroom.base.wire.message import Message
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.operate.events.dead import (
    LetterChooser,
    apply_to_dead_letters,
    choose_dead_letters,
    dead_letter_details,
    find_dead_letters,
    group_dead_letters,
    list_dead_letters,
    pin_dead_letters,
    queues_with_dead_letters,
)
from postroom.operate.events.obstacles import describe_pause_of
from postroom.operate.events.time_range import TimeRange

from .app_and_broker import broker_for
from .audit_entries import add_reason, record
from .errors import UsageError
from .input import confirmed, positive
from .output import TENANT, ProgressCounter, table
from .time_options import add_time_range, announce_time_range


def add_arguments(parser: Any) -> None:
    parser.add_argument(
        "action",
        choices=("list", "show", "requeue", "drop"),
        nargs="?",
        default="list",
        help="what to do with them; by default list",
    )
    parser.add_argument("name", metavar="Q", nargs="?", help="the queue; without it, all queues")
    parser.add_argument("ids", metavar="ID", nargs="*", help="the ids of dead letters")
    parser.add_argument("--error", metavar="TEXT", help="dead letters whose reason or last error contains TEXT")
    parser.add_argument(
        "--payload",
        metavar="TEXT",
        help="dead letters whose payload contains TEXT. An email address must match as a whole, and for drop any "
        "TEXT must",
    )
    parser.add_argument(
        "--name",
        dest="event_name",
        metavar="NAME",
        help="dead letters with this name, such as a Celery task's; * stands for any text. It combines with --error "
        "or --payload",
    )
    add_time_range(parser, "jobs that died")
    parser.add_argument("--all", action="store_true", help="all dead letters of the queue (requeue, drop)")
    parser.add_argument(
        "-n",
        metavar="N",
        type=positive,
        default=50,
        help="list the latest N dead letters, or N errors (all errors with --json); %(default)s by default",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object per letter or error (list, show)")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation (drop)")
    add_reason(parser)


def run(args: Any) -> int:
    _check_arguments(args)
    time_range = announce_time_range(args)
    broker = broker_for(args, args.name)
    if args.action == "list":
        return _list(broker, args, time_range)
    if args.action == "show":
        return _show(broker, args)
    return _requeue_or_drop(broker, args, time_range)


def _check_arguments(args: Any) -> None:
    text_filters = [text for text in (args.error, args.payload) if text is not None]
    has_time_range = args.since is not None or args.until is not None
    if has_time_range and args.ids:
        raise UsageError("--since and --until do not combine with ids: leave out one or the other")
    has_filter = bool(text_filters) or args.event_name is not None or has_time_range
    needs_queue = args.action == "show" or args.all or not has_filter
    if args.name is None and args.action != "list" and needs_queue:
        raise UsageError(
            f"which queue? Write {shell_command(t'postroom dead {args.action} QUEUE')}. "
            "To see the dead letters of all queues, run: postroom dead list"
        )
    selector_count = bool(args.ids) + bool(args.all) + len(text_filters)
    if args.event_name is not None and not text_filters:  # With a text, --name only narrows the selection.
        selector_count += 1
    if has_time_range and not selector_count:
        selector_count = 1
    if args.action == "list" and (args.ids or args.all):
        raise UsageError("dead list takes no ids: use --error TEXT, --payload TEXT and -n N to list fewer")
    if args.action == "list" and len(text_filters) > 1:
        raise UsageError("dead list takes --error TEXT or --payload TEXT, not both")
    if args.action == "show" and (len(args.ids) != 1 or selector_count > 1):
        raise UsageError("dead show takes the id of one letter, or its beginning")
    if args.action in ("requeue", "drop") and selector_count != 1:
        raise UsageError(
            f"which letters? Give dead {args.action} exactly one of these: ids, --error TEXT, --payload TEXT or "
            "--all. You can use --name NAME alone or with a TEXT, and --since and --until alone or with any flag"
        )


def _chooser(args: Any, time_range: TimeRange) -> LetterChooser:
    """Returns the filter that the options describe. Ids are handled separately."""
    whole = args.action == "drop"
    return choose_dead_letters(
        name=args.event_name, error=args.error, payload=args.payload, whole=whole, time_range=time_range
    )


def _describe_filters(args: Any) -> str:
    text = args.payload if args.error is None else args.error
    name = "" if args.event_name is None else f" named {args.event_name!r}"
    period = " in this period" if args.since or args.until else ""
    return f"{name}{period}" if text is None else f"{name} with {text!r}{period}"


def _list(broker: Broker, args: Any, time_range: TimeRange) -> int:
    chooser = _chooser(args, time_range)
    if args.name is None:
        return _list_groups(broker, args, chooser)
    with ProgressCounter("dead letters") as progress:
        letters, total = list_dead_letters(broker, args.name, chooser, args.n, progress)
    if args.json:
        for letter in letters:
            show(json_line(letter))
        return 0
    rows = [
        [
            safe(letter.id),
            letter.tenant,
            format_time(letter.died),
            format_count(letter.attempts),
            _format_reason(letter),
        ]
        for letter in letters
    ]
    text = table(("ID", TENANT, "DIED", "ATTEMPTS", "REASON"), rows, right=(3,), fit=True)
    show(text or f"{args.name} has no dead letters{_describe_filters(args)}")
    if total > len(letters):
        show(f"the latest {format_count(len(letters))} of {format_count(total)}; -n N shows more")
    return 0


def _list_groups(broker: Broker, args: Any, chooser: LetterChooser) -> int:
    with ProgressCounter("dead letters") as progress:
        groups = group_dead_letters(broker, queues_with_dead_letters(broker), chooser, progress)
    groups.sort(key=lambda group: (group.queue, -group.count))
    if args.json:
        for group in groups:
            fields = msgspec.structs.asdict(group)
            del fields["died"]
            show(json_line(fields))
        return 0
    rows = [
        [safe(group.queue), format_count(group.count), format_time(group.latest.died), _format_reason(group.latest)]
        for group in groups[: args.n]
    ]
    text = table(("QUEUE", "LETTERS", "LATEST", "ITS REASON"), rows, right=(1,), fit=True)
    show(text or f"there are no dead letters{_describe_filters(args)}")
    if len(groups) > args.n:
        show(f"{format_count(args.n)} of {format_count(len(groups))} errors; -n N shows more")
    return 0


def _format_reason(letter: Letter) -> str:
    return prefix_with_name(letter.name, first_line(prefix_with_step(letter.step, letter.reason)))


def _show(broker: Broker, args: Any) -> int:
    with ProgressCounter("dead letters") as progress:
        (messages,) = find_dead_letters(broker, args.name, args.ids, progress).values()
    for message in messages:
        show(json_line(_fields(message)) if args.json else _format_letter(message))
    return 0


def _fields(message: Message) -> dict[str, Any]:
    return {
        **msgspec.structs.asdict(dead_letter_details(message)),
        "last_error": h.text(message.headers, h.LAST_ERROR),
        "traceback": h.text(message.headers, h.TRACEBACK),
        "headers": message.headers,
        **payload_fields(message),
    }


def _format_letter(message: Message) -> str:
    dead_letter = dead_letter_details(message)
    lines = [f"id            {safe(dead_letter.id)}"]
    if dead_letter.name:
        lines.append(f"name          {safe(dead_letter.name)}")
    if dead_letter.tenant:
        lines.append(f"tenant        {safe(dead_letter.tenant)}")
    if dead_letter.step:
        lines.append(f"step          {safe(dead_letter.step)}")
    host = f" on {safe(dead_letter.host)}" if dead_letter.host else ""
    crashes = f", of which {dead_letter.crashes} crashed the job's process" if dead_letter.crashes else ""
    lines += [
        f"died          {format_time(dead_letter.died)}{host}",
        f"reason        {first_line(dead_letter.reason)}",
        f"attempts      {dead_letter.attempts}{crashes}",
        f"enqueued      {format_time(dead_letter.published)}",
        f"first failed  {format_time(dead_letter.first_failed)}",
    ]
    last_error = h.text(message.headers, h.LAST_ERROR)
    if last_error:
        lines.append(f"last error    {first_line(last_error)}")
    # Postroom's own headers are shown above.
    custom_headers = {name: value for name, value in message.headers.items() if not name.startswith(h.PREFIX)}
    if custom_headers:
        lines += [
            "",
            "headers",
            *(f"  {safe(name)}: {safe(str(value))}" for name, value in sorted(custom_headers.items())),
        ]
    lines += ["", "payload", *("  " + line for line in format_payload(message.body, indent=2).splitlines())]
    traceback = h.text(message.headers, h.TRACEBACK).rstrip()
    if traceback:
        lines += ["", *safe_lines(traceback).splitlines()]
    return "\n".join(lines) + "\n"


def _requeue_or_drop(broker: Broker, args: Any, time_range: TimeRange) -> int:
    drops = args.action == "drop"
    action = SweepAction.DROP if drops else SweepAction.REQUEUE
    verb = "dropped" if drops else "requeued"
    scope = args.name or "all queues"
    queues = queues_with_dead_letters(broker) if args.name is None else [args.name]
    choose = _chooser(args, time_range)
    if args.ids:
        with ProgressCounter("dead letters") as progress:
            ids = find_dead_letters(broker, args.name, args.ids, progress)
        choose = choose_dead_letters(ids=ids)
    elif drops and not args.yes:
        with ProgressCounter("dead letters") as progress:
            choose, number = pin_dead_letters(broker, queues, choose, progress)
        selection = pluralize(number, "dead letter") + (_describe_filters(args) or ", all of them,")
        if number and not confirmed(f"{scope}: {selection} will be deleted permanently. Drop?", yes=False):
            show("nothing was dropped", file=sys.stderr)
            return 1
    with ProgressCounter("dead letters") as progress:
        changed = apply_to_dead_letters(broker, queues, choose, action, progress)
    moved = changed.count
    description = f"{verb} {changed.describe('dead letter', time_range.describe(scope))}"
    record(broker, args, args.action, args.name or "", description)
    show(f"{pluralize(moved, 'dead letter')} of {scope} {verb}")
    if moved and not drops:
        for pause in dict.fromkeys(filter(None, (describe_pause_of(broker, queue) for queue in queues))):
            show(safe(pause), file=sys.stderr)
    if not moved and drops and args.payload is not None:
        show(f"{args.payload!r} must be a whole value of the payload, not a part of one", file=sys.stderr)
    return 0
