"""What is printed about a round that has failed."""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from .checker import Violation
from .events import Event, Flow, Round, Run
from .history import Record
from .plan import SIMULATED, Plan
from .workloads import Workload

SHOWN = 3
"""Violations of each rule that are shown with their events."""
LONGEST_STORY = 30
"""Lines that are shown of what happened to one event."""


def failure(plan: Plan, records: Sequence[Record], violations: list[Violation], folder: Path) -> str:
    round = Round(plan, records)
    zero = min(each.at for each in records)
    counts = Counter(each.rule for each in violations)
    lines = [
        f"FAILED: seed {plan.seed} on {plan.broker}: {dict(counts)}",
        f"  repeat: {command(plan)}",
        f"  logs and history: {folder}",
    ]
    events = {event.id: event for event in (*round.events, *round.flows)}
    for rule in counts:
        for violation in [each for each in violations if each.rule == rule][:SHOWN]:
            lines.append(f"  {rule}: {violation.text}")
            for name in dict.fromkeys(violation.events):
                lines += _about(events.pop(name), zero) if name in events else [f"    {name}: see above"]
    lines.append("  faults:")
    for fault in round.faults:
        victims = "all" if fault.nodes == plan.nodes else " ".join(fault.nodes)
        victims += f", pid {fault.pid}" if fault.pid else ""
        times = f"{fault.at - zero:7.3f} to {fault.until - zero:7.3f}"
        lines.append(f"    {times} {fault.name} ({fault.harm.name}): {victims} {fault.how}")
    lines.append(f"  nodes: {' '.join(plan.nodes)}")
    if plan.broker != SIMULATED:
        lines.append(f"  database: {plan.database} with {plan.framework}; behind PgBouncer: {plan.pooled or 'none'}")
    lines += (f"  {node}: {' '.join(flags)}" for node in plan.consumers if (flags := plan.flags(node)))
    lines += (f"  workload: {_options(each)}" for each in plan.workloads)
    lines.append(f"  flows: {plan.flows}; a schedule every: {plan.every}")
    return "\n".join(lines)


def command(plan: Plan) -> str:
    """The command that plays this round again."""
    if plan.broker == SIMULATED:
        return f"make soak CASE=simulation SEED={plan.seed}"
    return f"make soak CASE=chaos BROKER={plan.broker} SEED={plan.seed} FRAMEWORK={plan.framework}"


def _about(event: Event, zero: float) -> list[str]:
    outcome = f"{event.status} {event.result}" if isinstance(event, Flow) else f"{event.effects} effects"
    story = [f"      {at - zero:7.3f} {text}" for at, text in sorted(_story(event, zero))]
    if (hidden := len(story) - LONGEST_STORY) > 1:
        story[LONGEST_STORY // 2 : -LONGEST_STORY // 2] = [f"      … {hidden} more lines"]
    return [f"    {event.id}: {outcome}, dead letters: {event.letters}", *story]


def _options(workload: Workload) -> str:
    return msgspec.json.encode(replace(workload, work=tuple(sorted(set(workload.work))))).decode()


def _story(event: Event, zero: float) -> Iterator[tuple[float, str]]:
    publish = event.publish
    options = [f"key {publish.key}"] + [f"delay {publish.delay}"] * bool(publish.delay) + ["urgent"] * publish.urgent
    options += [f"for {publish.customer}"] * bool(publish.customer)
    options += ["in a transaction"] * publish.transaction + ["hangs"] * publish.hangs
    options += [f"{name} {limit}" for name in ("timeout", "hard_timeout") if (limit := getattr(publish, name))]
    yield publish.at, f"{publish.node} publishes to {publish.queue}: {', '.join(options)}"
    if event.answer:
        yield event.answer.at, f"{event.answer.outcome} {event.answer.error}"
    if event.cancel:
        yield event.cancel.at, "cancel_event is called"
    if event.cancelled:
        yield event.cancelled.at, f"cancel_event returns {event.cancelled.answer}"
    for requeue in event.requeues:
        yield requeue.at, "it is requeued"
    for removal in event.removals:
        yield removal.call.at, f"{removal.call.action} is called"
        if answer := removal.answer:
            yield answer.at, f"{removal.call.action} reports {answer.count}{', and is complete' * answer.complete}"
    if isinstance(event, Flow):
        yield from _story_of_a_flow(event, zero)
    else:
        yield from ((run.at, f"attempt {run.attempt} {_run(run, zero)}") for run in event.runs)


def _story_of_a_flow(flow: Flow, zero: float) -> Iterator[tuple[float, str]]:
    yield flow.publish.at, f"its program is {msgspec.json.encode(flow.operations).decode()}"
    for step, runs in flow.steps.items():
        yield from ((run.at, f"step {step.name} {_run(run, zero)}") for run in runs)
    for place, times in flow.reached.items():
        yield from ((at, f"it reaches operation {place}") for at in times)
    for each in flow.notifications:
        yield from ((at, f"notification {each.publish.key}: {text}") for at, text in _story(each, zero))


def _run(run: Run, zero: float) -> str:
    return f"on {run.node} (pid {run.pid}): {run.outcome} at {run.until - zero:.3f}"
