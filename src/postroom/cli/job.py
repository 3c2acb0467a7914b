"""Shows one job: its state, payload, attempts and log, the job that enqueued it, and those that it enqueued.

The beginning of an id is enough if the job waits, is dead or has finished recently.

The exit status is 1 if nothing is known about the job.
"""

from typing import Any

from msgspec import structs

from postroom.base.formatting import first_line, format_duration, format_payload, format_time, payload_fields
from postroom.base.state_words import word
from postroom.base.text.printable import json_line, safe, safe_lines, show
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Message
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.queues.roles import role_of
from postroom.errors import PostroomError
from postroom.operate.events.story import EventStory, find_event_story
from postroom.operate.events.words import describe_closure, hit_phase
from postroom.operate.queue_names import require_queue

from .app_and_broker import broker_for
from .search import hit_fields, hit_table
from .verbs import typed

TIMEOUT = 10.0  # seconds to search for the job


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", nargs="?", default="", help="the queue; without it, all queues")
    parser.add_argument("id", metavar="ID", help="the job's id, or its beginning")
    parser.add_argument("--json", action="store_true", help="print one JSON object")


def run(args: Any) -> None:
    broker = broker_for(args)
    if args.name:
        require_queue(broker, args.name)
    story = find_event_story(broker, args.name, args.id, TIMEOUT)
    if story.now is None:
        raise PostroomError(" ".join([f"nothing is known about the job {story.id!r}.", *story.gaps]))
    show(json_line(_fields(story)) if args.json else _format_story(story))


def _fields(story: EventStory) -> dict[str, Any]:
    assert story.now is not None
    assert story.children is not None
    return hit_fields(structs.replace(story.now, body=story.body, fields=story.fields)) | {
        "outcome": story.outcome,
        "blocked_by": story.closure and story.closure.kind,
        "blocked_for": story.closure and story.closure.seconds,
        "published": story.published,
        "traceback": h.text(story.now.headers, h.TRACEBACK),
        "result": payload_fields(Message(story.id, story.result or b"null", {}, 0.0))["payload"],
        "attempts": [
            {
                name: value
                for name, value in structs.asdict(attempt).items()
                if name not in ("payload", "timeline", "final")
            }
            for attempt in story.attempts
        ],
        "parent": dict(zip(("queue", "id"), story.parent, strict=True)) if story.parent[0] else None,
        "children": list(map(hit_fields, story.children.hits)),
        "gaps": story.gaps,
    }


def _format_story(story: EventStory) -> str:
    assert story.now is not None
    assert story.children is not None
    now = story.now
    facts = {
        "id": story.id,
        "queue": story.queue,
        "name": now.name,
        "state": f"{hit_phase(now)}, {now.time_label} {format_time(now.at)}",
        "blocked": describe_closure(story.closure),
        "error": first_line(now.error),
        "enqueued": format_time(story.published) if story.published else "",
        "enqueued by": " ".join(story.parent).strip(),
        "steps": typed(f"postroom flows {story.queue} {story.id}") if story.is_flow else "",
        **story.fields,
    }
    width = max(map(len, facts))
    lines = [f"{safe(name):{width}}  {safe(text)}" for name, text in facts.items() if text]
    lines += _section("payload", "is not kept" if story.body is None else format_payload(story.body, indent=2))
    lines += _section("result", format_payload(story.result, indent=2) if story.result else "")
    for attempt in story.attempts:
        lines += _format_attempt(attempt)
    if not any(attempt.traceback for attempt in story.attempts):
        lines += _section("latest traceback", safe_lines(h.text(now.headers, h.TRACEBACK)))
    lines += _section("it has enqueued", hit_table(story.children.hits))
    if story.gaps:
        lines += ["", *map(safe, story.gaps)]
    return "\n".join(lines)


def _format_attempt(attempt: RecordedAttempt) -> list[str]:
    release = f", release {attempt.release}" if attempt.release else ""
    is_suspension = attempt.outcome == "consumed" and attempt.step and role_of(attempt.queue) is not QueueRole.STEPS
    outcome = "suspended" if is_suspension else word(attempt.outcome)
    if attempt.step:
        outcome += f" at step {attempt.step}"
    when = f"{format_time(attempt.started)}, {format_duration(attempt.seconds)}"
    head = f"attempt {attempt.attempt}: {outcome}, {when} on {attempt.host}{release}"
    log = [f"{format_time(line.at)} {line.level} {line.text}" for line in attempt.log]
    output = safe_lines("\n".join([*log, attempt.traceback or attempt.error]))
    return ["", safe(head), *_indent(output)]


def _section(head: str, text: str) -> list[str]:
    """Returns the lines of a heading and its indented text, or none if the text is blank."""
    return ["", head, *_indent(text)] if text.strip() else []


def _indent(text: str) -> list[str]:
    return [f"  {line}" for line in text.rstrip().splitlines()]
