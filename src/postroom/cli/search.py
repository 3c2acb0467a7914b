"""Finds jobs by an id, an order or a customer: ready, delayed, running, finished and dead ones, and flows.

An email address also finds the emails that were sent to it, with the mail server's reply.

TEXT is an id or its first 6 or more characters, a tenant, a whole word or value in a payload or an error, or
FIELD=VALUE. A * at either end stands for any text, and is needed if TEXT stops within an id's final digits. The
command says what it could not search. ``--retry``, ``--cancel`` and ``--drop`` show a preview, and then change every
match that they found, up to a million, regardless of ``-n``.
"""

import sys
import time
from typing import Any

from msgspec import structs

from postroom.base.formatting import (
    UNKNOWN,
    first_line,
    format_duration,
    format_payload,
    format_time,
    payload_fields,
    pluralize,
    truncate,
    with_name,
)
from postroom.base.policy.error_groups import extract_exception, prefix_with_step, without_bury_prefix
from postroom.base.state_words import word
from postroom.base.text.printable import json_line, safe, show
from postroom.base.wire.mail import RECIPIENT
from postroom.base.wire.message import Message
from postroom.brokers.base import Broker
from postroom.errors import PostroomError
from postroom.operate.events.actions import SEARCH_ACTIONS, apply_action, select_events
from postroom.operate.events.hits import SearchHit
from postroom.operate.events.query import SearchQuery, SearchResult
from postroom.operate.events.search import search_events
from postroom.operate.events.state_filter import OUTCOME_CHOICES, SEARCH_STATES, STATE_CHOICES, history_states
from postroom.operate.events.words import hit_phase

from .app_and_broker import broker_for
from .audit_entries import add_reason, record
from .errors import UsageError
from .filters import add_filters, build_query, has_filter
from .input import add_seconds, confirmed, positive
from .keys import show_pause
from .output import TENANT, table

MAX_SELECTED = 1_000_000  # jobs that one command retries, cancels or drops
MAX_PAYLOAD_LENGTH = 300  # characters
MAX_ERROR_LENGTH = 60  # characters, to leave room for the payload; --json shows the full error


def add_arguments(parser: Any) -> None:
    parser.add_argument("text", metavar="TEXT", nargs="?", default="", help="what to find; omit it to list jobs")
    parser.add_argument("--queue", metavar="Q", default="", help="only in this queue, and a flow's helper queues")
    parser.add_argument(
        "--state",
        choices=STATE_CHOICES,
        metavar="STATE",
        action="append",
        help="only in this state, such as scheduled, retrying or succeeded; can be repeated",
    )
    add_filters(parser, timed_by="ended, died, started, first failed or were enqueued (by their state)")
    parser.add_argument(
        "--outcome",
        type=word,
        choices=OUTCOME_CHOICES,
        help="only finished attempts with this outcome; failed includes dead",
    )
    parser.add_argument("--release", metavar="NAME", default="", help="only finished attempts of this release")
    parser.add_argument("--slowest", action="store_true", help="only finished attempts, the longest first")
    parser.add_argument(
        "-n", metavar="N", type=positive, default=20, help="hits shown per state; %(default)s by default"
    )
    add_seconds(parser, "--timeout", 10.0, "how long to read large queues")
    parser.add_argument(
        "--json",
        action="store_true",
        help="print one JSON object per job; what could not be searched goes to stderr",
    )
    group = parser.add_mutually_exclusive_group()
    for name, action in SEARCH_ACTIONS.items():
        group.add_argument(f"--{name}", dest="action", action="store_const", const=name, help=action.effect)
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    add_reason(parser)


def run(args: Any) -> int:
    """Prints the matching events, or previews and applies ``--retry``, ``--cancel`` or ``--drop``. Returns exit
    status 1 if the user does not confirm the action."""
    if args.action and not (args.text.strip() or args.queue or has_filter(args)):
        raise UsageError(
            f"which jobs? --{args.action} needs a TEXT, --queue, --name, --error, --payload, --since or --until"
        )
    if (args.outcome or args.release) and args.state and not history_states(args.state):
        raise UsageError("--outcome and --release find only finished attempts: leave them out, or leave out --state")
    if args.slowest and (args.action or not history_states(args.state or SEARCH_STATES)):
        raise UsageError("--slowest finds only finished attempts: leave it out, or leave out --state and the action")
    states = tuple(args.state or SEARCH_STATES)
    if args.outcome or args.release:
        states = history_states(states)
    query = structs.replace(
        build_query(args, deletes=args.action in ("cancel", "drop")),
        text=args.text.strip(),
        queue=args.queue,
        states=states,
        outcome=args.outcome or "",
        release=args.release,
        slowest=args.slowest,
    )
    broker = broker_for(args, args.queue or None)
    if args.action:
        return _preview_and_apply(broker, query, args)
    result = search_events(broker, query, args.n, args.timeout)
    _show(result, args, "no job matches, but the search was incomplete" if result.gaps else "no job matches")
    return 0


def hit_table(hits: list[SearchHit], *, with_durations: bool = False) -> str:
    heads = ("STATE", "QUEUE", "ID", TENANT, "TIME", "ERROR", "PAYLOAD")
    if with_durations:
        return table(("TOOK", *heads), [[format_duration(hit.seconds), *_row(hit)] for hit in hits], fit=True)
    return table(heads, [_row(hit) for hit in hits], fit=True)


def hit_fields(hit: SearchHit) -> dict[str, Any]:
    names = "queue", "id", "name", "state", "detail", "at", "attempt", "error", "seconds", "host", "fields", "step"
    body = {"payload": None} if hit.body is None else payload_fields(Message(hit.id, hit.body, {}, time.time()))
    reply = {"reply": hit.reply} if hit.reply else {}
    return {name: getattr(hit, name) for name in names} | {"tenant": hit.tenant} | reply | body


def _row(hit: SearchHit) -> list[str]:
    exception = prefix_with_step(hit.step, without_bury_prefix(extract_exception(hit.error))) if hit.error else ""
    error = truncate(first_line(exception), MAX_ERROR_LENGTH) or UNKNOWN
    fields = safe(" ".join(f"{path}={value}" for path, value in hit.fields.items()))
    content = truncate(fields, MAX_PAYLOAD_LENGTH) or UNKNOWN
    if hit.reply:  # The error has no more than the reply, which needs the room.
        error = UNKNOWN
        content = safe(f"to {hit.fields.get(RECIPIENT, UNKNOWN)}: {hit.reply}")
    elif hit.body is not None:
        content = truncate(format_payload(hit.body), MAX_PAYLOAD_LENGTH)
    label = with_name(hit.id, hit.name)
    return [hit_phase(hit), safe(hit.queue), label, hit.tenant, format_time(hit.at), error, content]


def _show(result: SearchResult, args: Any, nothing: str) -> None:
    """Prints the hits, or the text ``nothing`` if there are none, and then notes on what was not shown or searched.
    With ``--json``, the hits are JSON lines and the notes go to stderr."""
    notes = []
    for state, number in result.counts.items():
        if number > args.n:
            qualifier = "at least " if state in result.more else ""
            notes.append(f"{state}: {args.n:,} of {qualifier}{number:,} are shown; -n N shows more")
    if "finished" in result.more:
        notes.append(f"finished: there are {'further' if args.slowest else 'older'} attempts; -n N shows more")
    notes.extend(safe(gap) for gap in result.gaps)
    if result.timed_out:
        notes.append("The search ran out of time. To search for longer, add --timeout SECONDS.")
    if args.json:
        for hit in result.hits:
            show(json_line(hit_fields(hit)))
    else:
        show(hit_table(result.hits, with_durations=args.slowest) or nothing, end="\n\n" if notes else "\n")
    for note in notes:
        show(note, file=sys.stderr if args.json else sys.stdout)


def _preview_and_apply(broker: Broker, query: SearchQuery, args: Any) -> int:
    verb = SEARCH_ACTIONS[args.action].done
    effect = SEARCH_ACTIONS[args.action].effect
    selection = select_events(broker, args.action, query, args.n, args.timeout, MAX_SELECTED)
    _show(selection.result, args, f"no job was found that can be {verb}")
    if not selection.total:
        return 0
    sys.stdout.flush()
    if not args.yes and not sys.stdin.isatty():
        raise UsageError(
            f"{pluralize(selection.total, 'job')} would be {verb}, and there is no terminal to ask for "
            "confirmation. To confirm, add --yes"
        )
    if not confirmed(f"{effect} {args.action.capitalize()} {pluralize(selection.total, 'job')}?", yes=args.yes):
        show(f"nothing was {verb}", file=sys.stderr)
        return 1
    for queue, marks in selection.marks.items():
        scope = query.time_range.describe(queue)
        try:
            changed = apply_action(broker, args.action, queue, marks)
        except PostroomError, KeyboardInterrupt:  # some events may have been changed
            record(broker, args, args.action, queue, f"{verb} jobs of {scope}, but not all")
            raise
        record(broker, args, args.action, queue, f"{verb} {changed.describe('job', scope)}")
        number = changed.count
        skipped_note = f"; {len(marks) - number:,} had started or changed meanwhile" if number < len(marks) else ""
        show(
            f"{pluralize(number, 'job')} of {queue} {verb}{skipped_note}",
            file=sys.stderr if args.json else sys.stdout,
        )
        if args.action == "retry" and number:
            show_pause(broker, queue)
    return 0
