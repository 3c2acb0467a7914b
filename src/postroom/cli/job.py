"""Shows one job: its call, state, output, attempts and log, the job that enqueued it, and those that it enqueued.

A running job also shows its progress and, after a minute or half of its timeout, its stack.

The beginning of an id is enough if the job waits, is dead or has finished recently.

The exit status is 1 if nothing is known about the job.
"""

from textwrap import dedent
from typing import Any

from msgspec import structs

from postroom.base.formatting import (
    first_line,
    format_duration,
    format_payload,
    format_progress,
    format_time,
    payload_fields,
)
from postroom.base.policy.report import HeldEventReport
from postroom.base.state_words import word
from postroom.base.text.printable import json_line, safe, safe_lines, show
from postroom.base.text.shell import shell_command
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Message
from postroom.core.history.attempt import LogLine, RecordedAttempt
from postroom.core.queues.roles import role_of
from postroom.errors import PostroomError
from postroom.operate.events.story import EventStory, find_event_story
from postroom.operate.events.words import describe_closure, hit_phase
lazy from postroom.operate.events.export import export_job

from .app_and_broker import broker_for
from .output import indent_lines, section
from .search import hit_fields, hit_table
from .verbs import typed

TIMEOUT = 10.0  # seconds to search for the job


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", nargs="?", default="", help="the queue; without it, all queues")
    parser.add_argument("id", metavar="ID", help="the job's id, or its beginning")
    formats = parser.add_mutually_exclusive_group()
    formats.add_argument("--json", action="store_true", help="print one JSON object")
    formats.add_argument(
        "--export",
        action="store_true",
        help="print the exact arguments, the headers and a flow's checkpoints, as the file for postroom replay",
    )


def run(args: Any) -> None:
    broker = broker_for(args, args.name or None)
    story = find_event_story(broker, args.name, args.id, TIMEOUT)
    if story.now is None:
        raise PostroomError(" ".join([f"nothing is known about the job {story.id!r}.", *story.gaps]))
    if args.export:
        show(export_job(broker, story).as_json())
    else:
        show(json_line(_fields(story)) if args.json else _format_story(story))


def _fields(story: EventStory) -> dict[str, Any]:
    assert story.now is not None
    assert story.children is not None
    execution = story.held and story.held.execution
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
                if name not in ("payload", "timeline", "final", "tenant")
            }
            for attempt in story.listed_attempts
        ],
        "parent": dict(zip(("queue", "id"), story.parent, strict=True)) if story.parent[0] else None,
        "children": list(map(hit_fields, story.children.hits)),
        "gaps": story.gaps,
        "call": str(story.describe_call(with_payload=True)),
        "progress": story.progress,
        "stack": execution.stack if execution else "",
        "log": story.running_log,
        "output": story.output.text,
        "output_is_partial": story.output.is_partial,
    }


def _format_story(story: EventStory) -> str:
    assert story.now is not None
    assert story.children is not None
    now = story.now
    facts = {
        "id": story.id,
        "queue": story.queue,
        "name": now.name,
        "tenant": now.tenant,
        "state": f"{hit_phase(now)}, {now.time_label} {format_time(now.at)}",
        "call": str(story.describe_call(with_payload=True)),
        "progress": format_progress(story.progress) if story.progress else "",
        **_describe_execution(story.held),
        "blocked": describe_closure(story.closure),
        "error": first_line(now.error),
        "enqueued": format_time(story.published) if story.published else "",
        "enqueued by": " ".join(story.parent).strip(),
        "steps": typed(shell_command(t"postroom flows {story.queue} {story.id}")) if story.is_flow else "",
    }
    rows = [*facts.items(), *story.fields.items()]  # A field may have the name of a fact.
    width = max(len(name) for name, _ in rows)
    lines = [f"{safe(name):{width}}  {safe(text)}" for name, text in rows if text]
    body = story.displayed_body
    payload = f"is not kept: {story.details_advice}" if body is None else format_payload(body, indent=2)
    lines += section("payload", payload)
    lines += section("result", format_payload(story.result, indent=2) if story.result else "")
    lines += section("end of the output" if story.output.is_partial else "output", safe_lines(story.output.text))
    for name, attempt in story.named_attempts:
        lines += _format_attempt(name, attempt)
    lines += section("log of the running attempt", safe_lines("\n".join(map(_format_line, story.running_log))))
    if story.held and story.held.execution:
        lines += section("where its code is", safe_lines(dedent(story.held.execution.stack)))
    if not any(attempt.traceback for attempt in story.attempts):
        lines += section("latest traceback", safe_lines(h.text(now.headers, h.TRACEBACK)))
    lines += section("it has enqueued", hit_table(story.children.hits))
    if story.gaps:
        lines += ["", *map(safe, story.gaps)]
    return "\n".join(lines)


def _describe_execution(held: HeldEventReport | None) -> dict[str, str]:
    if held is None:
        return {}
    facts = {"worker": held.consumer}
    if execution := held.execution:
        limit = "" if execution.limit is None else f" of {format_duration(execution.limit)}"
        facts["running for"] = f"{format_duration(execution.seconds)}{limit}, in pid {execution.executor}"
    return facts


def _format_attempt(name: str, attempt: RecordedAttempt) -> list[str]:
    release = f", release {attempt.release}" if attempt.release else ""
    is_suspension = attempt.outcome == "consumed" and attempt.step and role_of(attempt.queue) is not QueueRole.STEPS
    outcome = "suspended" if is_suspension else word(attempt.outcome)
    if attempt.step:
        outcome += f" at step {attempt.step}"
    when = f"{format_time(attempt.started)}, {format_duration(attempt.seconds)}"
    head = f"{name}: {outcome}, {when} on {attempt.host}{release}"
    output = safe_lines(
        "\n".join([*map(_format_line, attempt.log), attempt.traceback or attempt.error or attempt.reply])
    )
    return ["", safe(head), *indent_lines(output)]


def _format_line(line: LogLine) -> str:
    return f"{format_time(line.at)} {line.level} {line.text}"
