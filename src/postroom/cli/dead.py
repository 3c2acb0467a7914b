"""Lists, shows, requeues or drops dead letters.

``dead`` counts them by queue and error. Errors that differ only in ids, numbers, slugs, user names, paths and quoted
texts are usually one group, but codes such as ``status 503`` are usually kept apart. ``dead list Q`` lists
those of a queue, and ``dead show Q ID`` shows one with its payload and traceback.

``dead requeue Q`` sends dead letters back to their queue and resets their attempt counts, and ``dead drop Q`` deletes
them. Select them by id (a unique prefix is enough), with ``--all``, or with the filters of ``postroom search``. With
a filter you can omit Q to search all queues.

If ``requeue`` is interrupted on RabbitMQ, nothing is lost, but up to 500 jobs may be both in their queue and among
the dead letters.
"""

import math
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
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.interface.inspection import UNLIMITED
from postroom.errors import PostroomError
from postroom.operate.events.actions import apply_action, select_events
from postroom.operate.events.changed_jobs import ChangedJobs
from postroom.operate.events.dead import (
    change_dead_letters,
    dead_letter_details,
    find_dead_letters,
    group_dead_letters,
    list_dead_letters,
    queues_with_dead_letters,
)
from postroom.operate.events.obstacles import describe_pause_of
from postroom.operate.events.query import SearchQuery

from .app_and_broker import broker_for
from .audit_entries import add_reason, record
from .errors import UsageError
from .filters import add_filters, build_query, describe_filters, has_filter
from .input import confirmed, positive
from .output import TENANT, ProgressCounter, table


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
    add_filters(parser, timed_by="died")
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
    query = build_query(args, deletes=args.action == "drop")
    broker = broker_for(args, args.name)
    if args.action == "show":
        return _show(broker, args)
    queues = queues_with_dead_letters(broker) if args.name is None else [args.name]
    query = msgspec.structs.replace(query, queues=tuple(queues), states=(EventState.DEAD,))
    if args.action != "list":
        return _requeue_or_drop(broker, args, query)
    if args.name is None:
        return _list_groups(broker, args, query)
    return _list(broker, args, query)


def _check_arguments(args: Any) -> None:
    is_filtered = has_filter(args)
    needs_queue = args.action == "show" or args.all or not is_filtered
    if args.name is None and args.action != "list" and needs_queue:
        raise UsageError(
            f"which queue? Write {shell_command(t'postroom dead {args.action} QUEUE')}. "
            "To see the dead letters of all queues, run: postroom dead list"
        )
    if args.action == "list":
        if args.ids or args.all:
            raise UsageError("dead list takes no ids: use --error TEXT, --payload TEXT and -n N to list fewer")
    elif args.ids and is_filtered:
        raise UsageError("filters such as --error and --since do not combine with ids: leave out one or the other")
    elif args.action == "show":
        if len(args.ids) != 1 or args.all:
            raise UsageError("dead show takes the id of one letter, or its beginning")
    elif not _is_selection_clear(args):
        raise UsageError(
            f"which letters? Give dead {args.action} either ids, or --all, or some of --name, --error and --payload. "
            "You can use --since and --until alone or with any flag"
        )


def _is_selection_clear(args: Any) -> bool:
    if args.all:  # It may mean all letters of a period, but not all with some contents.
        return not (args.ids or args.job_name or args.error or args.payload)
    return bool(args.ids) or has_filter(args)


def _list(broker: Broker, args: Any, query: SearchQuery) -> int:
    with ProgressCounter("dead letters") as progress:
        letters, total = list_dead_letters(broker, query, args.n, progress)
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
    show(text or f"{args.name} has no dead letters{describe_filters(query)}")
    if total > len(letters):
        show(f"the latest {format_count(len(letters))} of {format_count(total)}; -n N shows more")
    return 0


def _list_groups(broker: Broker, args: Any, query: SearchQuery) -> int:
    with ProgressCounter("dead letters") as progress:
        groups = group_dead_letters(broker, query, progress)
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
    show(text or f"there are no dead letters{describe_filters(query)}")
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


def _requeue_or_drop(broker: Broker, args: Any, query: SearchQuery) -> int:
    drops = args.action == "drop"
    verb = "dropped" if drops else "requeued"
    scope = args.name or "all queues"
    if drops and not args.ids and not args.yes:
        changed = _drop_if_confirmed(broker, query, scope)
    else:
        with ProgressCounter("dead letters") as progress:
            ids = find_dead_letters(broker, args.name, args.ids, progress).keys() if args.ids else None
            changed = change_dead_letters(broker, query, SweepAction(args.action), progress, ids=ids)
    if changed is None:
        show("nothing was dropped", file=sys.stderr)
        return 1
    description = f"{verb} {changed.describe('dead letter', query.time_range.describe(scope))}"
    record(broker, args, args.action, args.name or "", description)
    show(f"{pluralize(changed.count, 'dead letter')} of {scope} {verb}")
    if changed.count and not drops:
        for pause in dict.fromkeys(filter(None, (describe_pause_of(broker, queue) for queue in query.queues))):
            show(safe(pause), file=sys.stderr)
    if not changed.count and drops and query.payload:
        show(f"{query.payload!r} must be a whole value of the payload, not a part of one", file=sys.stderr)
    return 0


def _drop_if_confirmed(broker: Broker, query: SearchQuery, scope: str) -> ChangedJobs | None:
    """Counts the matching letters, asks the user, and drops exactly those letters. Returns None if the user declines.
    Raises PostroomError if some letters cannot be read."""
    selection = select_events(broker, "drop", query, limit=0, seconds=math.inf, max_selected=UNLIMITED)
    if selection.result.gaps:
        raise PostroomError(f"nothing was dropped. {' '.join(selection.result.gaps)}")
    letters = pluralize(selection.total, "dead letter") + (describe_filters(query) or ", all of them,")
    if selection.total and not confirmed(f"{scope}: {letters} will be deleted permanently. Drop?", yes=False):
        return None
    changed = ChangedJobs()
    for queue, fingerprints in selection.marks.items():
        changed.add(apply_action(broker, "drop", queue, fingerprints))
    return changed
