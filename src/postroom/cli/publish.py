"""Enqueues one job, with JSON as its payload. Without JSON, enqueues a job for each line of standard input.

``postroom publish receipts '{"number": 1}'`` prints the job's id. With standard input, the command stops at the first
invalid line.

``postroom publish receipts --again ID`` runs a finished job or flow again, with a new id and the same arguments and
headers. That needs the application, and the history must have kept the arguments: see the setting ``keep_details``.
"""

import os
import sys
from codecs import BOM_UTF8
from collections.abc import Callable, Iterator
from typing import Any

from postroom.base.formatting import pluralize
from postroom.base.text.printable import show
from postroom.base.wire.codec import BadBody, parse_exactly
from postroom.base.wire.encryption import has_key
from postroom.core.publish.messages import PublishOptions, content_of_json, message_of
from postroom.core.publish.publish import publish_json, send
from postroom.core.queues import registry
from postroom.core.queues.queue import Queue, Route
from postroom.errors import PostroomError, PublishError, WrongPayload
from postroom.operate.queue_names import require_queue
lazy from postroom.operate.events import enqueue
lazy from postroom.operate.events.story import find_event_story

from .app_and_broker import application_for, broker_for
from .audit_entries import add_reason, record
from .errors import UsageError
from .input import duration

MAX_LINE_LENGTH = 16 * 1024 * 1024  # bytes
READ_SIZE = 256 * 1024  # bytes
SEARCH_TIMEOUT = 10.0  # seconds
EACH_LINE = (
    "each line is one job and ends with a line feed (jq -c . FILE writes a value in one line, jq -c '.[]' FILE each "
    "value of a list)"
)
UNENCRYPTED = "warning: without --app, no argument is known to be a secret, so none is encrypted"

Lines = list[tuple[int, bytes]]
"""Lines of the input, each with its line number."""


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")
    parser.add_argument(
        "json",
        metavar="JSON",
        nargs="?",
        help="the payload; if it is - or omitted, each line of standard input is one",
    )
    parser.add_argument("--again", metavar="ID", help="run this finished job again; give its id, or the beginning")
    parser.add_argument(
        "--delay", metavar="DURATION", type=duration, default=0.0, help="the job is due after this time"
    )
    parser.add_argument("--urgent", action="store_true", help="the job overtakes waiting jobs that are not urgent")
    parser.add_argument(
        "--job-id",
        metavar="ID",
        help="the job's id, so that you can enqueue the same job again; needs the payload on the command line",
    )
    add_reason(parser)


def run(args: Any) -> None:
    """Publishes ``args.json`` and prints the event's id, or publishes each line of stdin and prints their number, and
    records that in the audit log. Raises PostroomError at a bad line, after publishing the earlier ones."""
    if args.again is not None:
        _run_again(args)
        return
    broker = broker_for(args)
    if registry.queues():
        route = registry.find_route(args.name)
    else:
        if broker.queues():
            require_queue(broker, args.name)
        route = Queue(args.name)  # it takes any JSON
        if has_key():
            show(UNENCRYPTED, file=sys.stderr)
    if args.json not in (None, "-"):
        try:
            payload = parse_exactly(args.json.removeprefix("\ufeff").encode())
        except BadBody as error:
            raise PostroomError(
                f"that is not JSON: {error}. It was {args.json[:80]!r}. "
                "Use double quotes inside it, and single quotes around it for the shell"
            ) from error
        event = publish_json(
            route, payload, PublishOptions(delay=args.delay, urgent=args.urgent, event_id=args.job_id)
        )
        show(event)
        record(broker, args, "publish", route.name, f"enqueued {event} in {route.name}")
        return
    if args.job_id is not None:
        raise UsageError("--job-id is for one job, with its JSON on the command line")
    if sys.stdin.isatty():
        show(f"type jobs for {route.name}, one line of JSON each; Ctrl-D ends", file=sys.stderr)
    published = 0
    try:
        for batch in _read_batches(lambda: os.read(sys.stdin.fileno(), READ_SIZE)):
            published += _publish(route, batch, args, published)
    finally:
        if published:
            record(broker, args, "publish", route.name, f"enqueued {pluralize(published, 'job')} in {route.name}")
    show(f"{pluralize(published, 'job')} enqueued in {route.name}")


def _run_again(args: Any) -> None:
    if args.json is not None:
        raise UsageError("--again repeats the arguments of the finished job: leave out the JSON")
    if not args.again.strip():
        raise UsageError("which job? --again takes the id of a finished one")
    application_for(args)
    broker = broker_for(args)
    named_route = registry.find_route(args.name)
    original = enqueue.kept_call(find_event_story(broker, named_route.name, args.again, SEARCH_TIMEOUT))
    route = original.route
    if named_route.job not in ("", route.job):
        raise PostroomError(f"{original.id} is a call of {route.job}, and not of {named_route.job}: check the id")
    options = PublishOptions(delay=args.delay, urgent=args.urgent, event_id=args.job_id)
    message = enqueue.typed_message(route, original.payload, options, original)
    enqueue.publish_typed(route, message, options, original)
    show(message.id)
    record(broker, args, "publish", route.name, enqueue.describe_enqueue(route.name, message.id, original))


def _read_batches(read: Callable[[], bytes]) -> Iterator[Lines]:
    """Yields the non-blank lines that ``read`` returns, with their numbers, in batches as soon as they arrive, so
    that a slow writer's events are not held back. Raises PostroomError for an overlong line."""
    number = 0
    pending = bytearray()
    while True:
        data = read()
        pending += data or b"\n"  # The last line may lack its end.
        if not data or b"\n" in data:  # Otherwise a long line would be searched again for each piece.
            *lines, pending = pending.split(b"\n")
            texts = (bytes(line).removeprefix(BOM_UTF8) for line in lines)
            if batch := [(line_number, text) for line_number, text in enumerate(texts, number + 1) if text.strip()]:
                yield batch
            number += len(lines)
        if len(pending) > MAX_LINE_LENGTH:
            raise PostroomError(f"line {number + 1} is over {MAX_LINE_LENGTH} bytes: {EACH_LINE}")
        if not data:
            return


def _publish(route: Route[Any], batch: Lines, args: Any, before: int) -> int:
    """Publishes the lines up to the first bad one, and returns how many. Raises PostroomError with the line's number
    if there is a bad one, or if publishing fails. ``before`` counts the events published earlier, for that
    message."""
    options = PublishOptions(delay=args.delay, urgent=args.urgent)
    messages = []
    line_error = ""
    for number, line in batch:
        try:
            line.decode()
            payload = parse_exactly(line)
            messages.append(message_of(route, content_of_json(route, payload), options))
        except UnicodeDecodeError:
            line_error = f"line {number}: not UTF-8: save the input as UTF-8"
            break
        except BadBody as error:
            line_error = f"line {number}: not JSON: {error}; {EACH_LINE}"
            break
        except WrongPayload as error:
            line_error = f"line {number}: {error}" + (f"; {EACH_LINE}" if isinstance(payload, list) else "")
            break
    try:
        send(route, messages, options)
    except PublishError as error:
        confirmed_count = before + len(messages) - len(error.unpublished)
        raise PostroomError(
            f"lines {batch[0][0]} to {batch[len(messages) - 1][0]}: {error}. "
            f"{pluralize(confirmed_count, 'job')} enqueued for certain"
        ) from error
    if line_error:
        raise PostroomError(
            f"{line_error}. {pluralize(before + len(messages), 'job')} enqueued, but not this line or those after it"
        )
    return len(messages)
