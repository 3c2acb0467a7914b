"""Shows unfinished flows: their state, how long they have been in it, and what they wait for.

Without a queue, counts them. With an id or its prefix, shows one flow: its arguments, steps, slowest parallel items
and errors. With a whole id, it also shows a flow that has ended, and its result. A flow that has not begun yet is an
ordinary job: see ``postroom peek Q``.
"""

from typing import Any

from msgspec import structs

from postroom.base.formatting import (
    UNKNOWN,
    format_count,
    format_duration,
    format_payload,
    format_precise_duration,
    format_progress,
    format_time,
    payload_fields,
)
from postroom.base.text.printable import json_line, safe, safe_lines, show
from postroom.base.text.shell import shell_command
from postroom.base.wire.message import Message
from postroom.base.wire.tenants import NO_TENANT
from postroom.brokers.base import Broker
from postroom.errors import PostroomError
from postroom.extensions.tenant_ids import refuse_unless_found
from postroom.operate.events.flow_details import FlowDetails, FlowStep, inspect_flow
from postroom.operate.events.flows import (
    FLOW_IS_CANCELLING,
    FLOW_IS_RESUMING,
    UNFINISHED_FLOW_STATES,
    count_flows,
    flows_by_state,
    rewind_to_step,
    summarize_flow,
)
from postroom.operate.queue_names import known_queues

from .app_and_broker import broker_for
from .audit_entries import add_reason, record
from .input import positive
from .keys import show_pause
from .output import TENANT, section, table

LABELS = {"dead": "reason", "waiting": "waits for", "running": "now", "sleeping": "sleeps"}


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", nargs="?", help="the queue; without it, all queues")
    parser.add_argument("id", metavar="ID", nargs="?", help="the flow's id, or its beginning")
    parser.add_argument(
        "-n",
        metavar="N",
        type=positive,
        default=20,
        help="how many to list in each state, longest in that state first; %(default)s by default",
    )
    parser.add_argument(
        "--rewind",
        metavar="STEP",
        help="run a dead, waiting or sleeping flow again from this step on; needs the whole id",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object per flow, or per queue")
    add_reason(parser)


def run(args: Any) -> None:
    if args.rewind is not None and args.id is None:
        raise PostroomError("--rewind is for one flow: give its queue and its whole id")
    broker = broker_for(args, args.name)
    if args.rewind is not None:
        refuse_unless_found(broker, args.name, args.id, NO_TENANT)
        rewind_to_step(broker, args.name, args.id, args.rewind)
        record(broker, args, "rewind", args.name, f"rewound {args.id} of {args.name} to step {args.rewind}")
        show(f"{safe(args.id)} runs again from step {safe(args.rewind)}")
        return show_pause(broker, args.name)
    if args.name is None:
        return _show_counts(broker, args)
    return _list(broker, args) if args.id is None else _show(broker, args)


def _show_counts(broker: Broker, args: Any) -> None:
    names = known_queues(broker)
    if not names and not broker.lists_queues:
        raise PostroomError("which queues? Name one, or the application with --app MODULE (or POSTROOM_APP)")
    counts = count_flows(broker, names)
    if args.json:
        for queue, states in counts.items():
            show(json_line({"queue": queue, **{state: states.get(state, 0) for state in UNFINISHED_FLOW_STATES}}))
    else:
        rows = [
            [safe(queue), *(format_count(states.get(state, 0)) for state in UNFINISHED_FLOW_STATES)]
            for queue, states in counts.items()
        ]
        heads = ("QUEUE", *map(str.upper, UNFINISHED_FLOW_STATES))
        show(table(heads, rows, right=range(1, 5)) or "no flow is in progress")


def _list(broker: Broker, args: Any) -> None:
    flows = flows_by_state(broker, args.name, args.n)
    if args.json:
        for flow in flows:
            show(json_line(flow))
        return
    rows = [
        [safe(flow.id), flow.tenant, flow.state, format_duration(flow.age), summarize_flow(flow)] for flow in flows
    ]
    text = table(("ID", TENANT, "STATE", "FOR", ""), rows, right=(3,), fit=True)
    show(text or f"no flow of {args.name} is in progress")
    for state, number in count_flows(broker, [args.name]).get(args.name, {}).items():
        if number > args.n:
            show(f"{state}: the longest {args.n} of {number:,}")


def _show(broker: Broker, args: Any) -> None:
    details = inspect_flow(broker, args.name, args.id)
    if details is None:
        raise PostroomError(
            f"queue {args.name!r} has no flow whose id begins with {args.id!r}. It ended long ago, was deleted, or "
            f"has not begun. To list those that have not begun, run: {shell_command(t'postroom peek {args.name}')}"
        )
    if args.json:
        show(json_line(_fields(details)))
        return
    flow = details.flow
    since = ""
    if flow.since is not None:
        since = f" for {format_duration(flow.age)}, since {format_time(flow.since)}"
    lines = [f"id         {safe(flow.id)}"]
    if flow.tenant:
        lines.append(f"tenant     {safe(flow.tenant)}")
    lines.append(f"state      {details.verdict}{since}")
    if situation := details.situation:
        label = "now" if situation == FLOW_IS_RESUMING else LABELS.get(flow.state, "")
        lines.append(f"{label:9}  {situation}")
    if details.progress:
        lines.append(f"progress   {safe(format_progress(details.progress))}")
    if flow.pause:
        lines.append(f"{'paused':9}  no further step starts, because {safe(flow.pause)}")
    if flow.cancelling:
        lines.append(f"{'':9}  it is {FLOW_IS_CANCELLING}")
    if flow.turn:
        lines.append(f"restarts   {flow.turn:,}")
    call = details.describe_call(with_payload=True)
    if call.arguments is not None:
        lines.append(f"call       {call}")
    elif flow.state not in UNFINISHED_FLOW_STATES:
        lines.append(f"call       is not kept: {details.details_advice}")
    if details.steps:
        rows = []
        for step in details.steps:
            rows.append(_row(step))
            rows.extend(_row(part, indent="  ") for part in step.listed_parts)
        lines += ["", table(("STEP", "ENDED", ""), rows, fit=True)]
    lines += section("result", format_payload(details.result, indent=2) if details.result else "")
    if details.gap:
        lines += ["", safe(details.gap)]
    for step in details.steps:
        if step.traceback:
            lines += ["", safe(step.name), safe_lines(step.traceback.rstrip())]
    if details.event and details.event.traceback:
        lines += ["", safe_lines(details.event.traceback.rstrip())]
    show("\n".join(lines))


def _fields(details: FlowDetails) -> dict[str, Any]:
    fields = structs.asdict(details.flow) | {"steps": details.steps, "event": details.event, "gap": details.gap}
    for name, body in (("payload", details.body), ("result", details.result)):
        fields[name] = payload_fields(Message(details.flow.id, body or b"null", {}, 0.0))["payload"]
    return fields | {"fields": details.fields}


def _row(step: FlowStep, indent: str = "") -> list[str]:
    ended = UNKNOWN if step.state in ("begun", "cancelled") else format_time(step.at)
    duration = f"took {format_precise_duration(step.timing.seconds)}" if step.timing else ""
    verdict = step.verdict if step.untaken_notification else ""
    outcome = "; ".join(filter(None, (verdict, duration, step.outcome, step.slowest_summary)))
    return [indent + safe(step.name), ended, ": ".join(filter(None, (safe(step.function), outcome)))]
