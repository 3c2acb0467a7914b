"""The checker's rules for flows, with one rule for each promise of docs/how-to/flows.md."""

from collections.abc import Callable, Iterator

from . import reasons
from .events import Flow, Round
from .programs import COMPENSATION, MAX_ATTEMPTS, TIMED_OUT, Place, Step, steps_of, walk

PRECISION = 0.1
"""Seconds by which a sleep or a timeout may end early, including the drift between the clocks."""

MAX_CRASHES = 3
"""The default of ``max_crashes``, which the queues of flows have."""

Findings = Iterator[tuple[str, list[Flow]]]


def flow_lost(round: Round) -> Findings:
    """Every flow that was started and not cancelled ends, or is a visible dead letter."""
    for flow in round.flows:
        must_end = reasons.exists(round, flow) and not flow.may_be_cancelled
        if must_end and flow.status != "done" and not flow.letters:
            yield f"it was committed, but its status is {flow.status!r} and it is no dead letter", [flow]


def flow_phantom(round: Round) -> Findings:
    """A flow whose start was rolled back or refused does not run."""
    for flow in round.flows:
        if reasons.is_undone(round, flow) and (flow.runs or flow.letters):
            yield "it was never committed, but was delivered", [flow]


def flow_buried(round: Round) -> Findings:
    """A flow is dead only if a step has failed for good or has crashed, and a requeue resumes it."""
    for flow in round.flows:
        if flow.status == "dead" and not flow.letters:
            yield "it is dead, but has no dead letter", [flow]
        for letter in flow.letters:
            if letter.crashes and letter.crashes <= len(reasons.for_a_crash(round, flow)):
                continue
            has_parts = any(each.kind in ("child", "each") for each in flow.operations)
            is_crash_of_a_part = has_parts and "failed: its executor" in letter.reason
            if is_crash_of_a_part and len(reasons.for_a_crash(round, flow)) >= MAX_CRASHES:
                continue  # a child or a parallel step has crashed
            if not any(_has_failed_for_good(round, flow, step) for step in flow.steps):
                yield f"no step has failed for good, but it was buried: {letter.reason}", [flow]
    # The history does not have the ids of children and parallel steps, so their letters can only be counted. The
    # letter of a child stays when its parent is requeued. If a fault has duplicated a child, it has two letters.
    dead_parents = sum(bool(flow.letters) + len(flow.requeues) for flow in round.flows)
    unexplained = [letter for letter in round.strays if not (letter.crashes and round.faults)]
    if (len({letter.id for letter in unexplained}) if round.faults else len(unexplained)) > dead_parents:
        yield f"{dead_parents} flows have died, but these are dead letters of their steps: {unexplained}", []


def flow_result(round: Round) -> Findings:
    """A flow that is done has run all its steps, and returns their results in order."""
    for flow in round.flows:
        if flow.status != "done":
            continue
        expected = _expected(flow)
        if len(flow.result) != len(expected) or any(
            step is not None and step.name != value for (_, step), value in zip(expected, flow.result, strict=True)
        ):
            yield f"its result is {flow.result}", [flow]
        for _, step in expected:
            outcome = "buried" if step is not None and _gives_up(flow, step) else "done"
            if step is not None and not any(run.outcome == outcome for run in flow.steps.get(step, [])):
                yield f"it is done, but step {step.name} has never finished", [flow]


def step_repeated(round: Round) -> Findings:
    """A step runs again only after a failure, a requeue, or a fault that came before its checkpoint. One fault
    explains one run. If the step has buried a child flow, the fault may also undo the burial of each parent."""
    for flow in round.flows:
        for step, runs in flow.steps.items():
            for count, run in enumerate(runs[1:], 1):
                earlier = runs[:count]
                retries = sum(other.outcome == "failed" and other.until < run.at for other in earlier)
                requeues = sum(requeue.at < run.at for requeue in flow.requeues)
                burials = sum(other.outcome == "buried" for other in earlier)
                faults = reasons.for_a_repeated_step(round, flow, earlier, run)
                if step.item or len(step.place) > 1:
                    faults += [
                        each for each in reasons.for_a_revived_parent(round, earlier, run) if each not in faults
                    ]
                if count > retries + min(requeues, burials) + len(faults) * (len(step.place) if burials else 1):
                    yield f"step {step.name} ran again without a documented reason", [flow]
                    break


def step_order(round: Round) -> Findings:
    """A step never starts after a later step of its flow has begun, because by then its checkpoint is stored."""
    for flow in round.flows:
        for step, runs in flow.steps.items():
            later = [(its[0], other) for other, its in flow.steps.items() if _follows(step, other)]
            if not later:
                continue
            first, other = min(later, key=lambda pair: pair[0].at)
            late = [run for run in runs if run.at > first.at and not reasons.for_a_late_step(round, runs, first, run)]
            if _compensates(other):
                late = [run for run in late if not reasons.for_a_step_after_its_compensation(round, flow, run)]
                late = [run for run in late if not reasons.for_a_lost_cancellation(round, flow, run)]
            if late:
                yield f"step {step.name} ran after step {other.name} had begun", [flow]


def step_once(round: Round) -> Findings:
    """A step of ``run.once`` has its effect at most once, and exactly once if its flow is done."""
    for flow in round.flows:
        for step in flow.steps:
            if (effects := _effects(round, step)) > 1:
                yield f"step {step.name} has its effect {effects} times", [flow]
        for place, operation in walk(flow.operations) if flow.status == "done" else []:
            for step in steps_of(flow.id, place, operation):
                if operation.once and not _effects(round, step) and not _gives_up(flow, step):
                    yield f"it is done, but step {step.name} has no effect", [flow]


def notification(round: Round) -> Findings:
    """A wait gets each notification once, none that was rolled back, and does not time out if one was committed
    before its deadline."""
    for flow in round.flows:
        if flow.status != "done":
            continue
        sent = {each.publish.key for each in flow.notifications if not reasons.is_undone(round, each)}
        operations = dict(walk(flow.operations))
        taken: set[str] = set()
        for (place, step), value in zip(_expected(flow), flow.result, strict=False):
            if step is not None:
                continue
            if value == TIMED_OUT:
                deadline = flow.reached[place][0] + operations[place].seconds - PRECISION
                if missed := _committed_before(round, flow, deadline) - taken:
                    yield f"wait {place} timed out, although {min(missed)} was committed before its deadline", [flow]
            elif value in taken:
                yield f"it got notification {value} twice", [flow]
            elif value not in sent:
                yield f"it got notification {value}, which was never committed", [flow]
            taken.add(value)


def flow_early(round: Round) -> Findings:
    """A sleep does not end, and a wait does not time out, before it is due."""
    for flow in round.flows:
        results = zip(_expected(flow), flow.result, strict=False)
        timed_out = {place for (place, _), value in results if value == TIMED_OUT}
        for place, operation in walk(flow.operations):
            if place not in flow.reached or not (operation.kind == "sleep" or place in timed_out):
                continue
            due = flow.reached[place][0] + operation.seconds
            steps = [runs for step, runs in flow.steps.items() if step.place > place and not _compensates(step)]
            later = [run.at for runs in steps for run in runs]
            if operation.kind == "wait":  # A notification may have ended it, before a restore undid that.
                later = [at for at in later if not reasons.is_rewound(round, at, at)]
            if later and (ahead := due - min(later)) > PRECISION:
                yield f"{operation.kind} {place} ended {ahead:.2f} s early", [flow]


def flow_cancel(round: Round) -> Findings:
    """A flow for which ``cancel_event`` returned True ends as cancelled. If it has begun, it compensates, and so does
    its running child, unless crashes bury it. No other flow compensates."""
    for flow in round.flows:
        if not flow.may_be_cancelled and any(_compensates(step) for step in flow.steps):
            yield "it was not cancelled, but has compensated", [flow]
        if flow.cancel is None or flow.cancelled is None or not flow.cancelled.answer or flow.letters:
            continue
        if not reasons.exists(round, flow) or reasons.is_rewound(round, flow.cancel.at, flow.cancelled.at):
            continue
        if reasons.for_a_second_start(round, flow) or reasons.for_a_void_cancellation(round, flow):
            continue
        last = flow.steps.get(Step(flow.id, (len(flow.operations) - 1,)), [])
        if flow.status == "done" and last and last[-1].at < flow.cancelled.at:
            continue  # it had no step left
        if flow.status == "done" and last and reasons.for_an_unnoticed_cancellation(round, flow, last[-1]):
            continue
        suspends = any(each.kind != "step" for each in flow.operations)
        if flow.status == "done" and suspends and reasons.for_an_orphaned_flow(round, flow):
            continue  # It was suspended, and so got a new event.
        if flow.status != "unknown":
            yield f"it was cancelled, but its status is {flow.status!r}", [flow]
        is_buried_child = any(letter.crashes for letter in round.strays)
        children = [(place, each.operations) for place, each in walk(flow.operations) if each.kind == "child"]
        for within, operations in [((), flow.operations), *children]:
            has_begun = any(_effects(round, step) for step in flow.steps if step.place[: len(within)] == within)
            ends = [Step(flow.id, (*within, index)) for index in (len(operations) - 1, COMPENSATION)]
            may_be_dead = within and is_buried_child and len(reasons.for_a_crash(round, flow)) >= MAX_CRASHES
            if has_begun and not may_be_dead and not any(_effects(round, step) for step in ends):
                yield f"it was cancelled, but step {ends[1].name} has not compensated", [flow]


def checkpoints_left(round: Round) -> Findings:
    """In the end only dead flows have checkpoints. Notifications for a flow that never began may be kept too, and
    so may the result of ``run.once`` from a consumer that had lost the flow. So may the tombstone of a cancelled
    event, and the mark by which ``erase`` finds a running job again. All of these expire."""
    flows = {flow.id: flow for flow in round.flows}
    erased_ids = {
        event.id for event in round.events if any(removal.call.action == "erase" for removal in event.removals)
    }
    for event, steps in round.state.checkpoints.items():
        flow = flows.get(event)
        never_began = flow is not None and (flow.may_be_cancelled or not reasons.exists(round, flow))
        is_overtaken = flow is not None and any(reasons.for_a_lost_flow(round, flow, run) for run in flow.runs)
        others = steps
        if flow is not None and flow.may_be_cancelled:
            others = [step for step in steps if step != "!-cancelled"]
        if event in erased_ids:
            others = [step for step in steps if not step.startswith("!|erased ")]
        if not all((never_began and step[0] == "?") or (is_overtaken and step[0] == "!") for step in others):
            yield f"{event} is not dead, but has the rows {steps}", [flow] if flow else []


RULES: tuple[Callable[[Round], Findings], ...] = (
    flow_lost,
    flow_phantom,
    flow_buried,
    flow_result,
    step_repeated,
    step_order,
    step_once,
    notification,
    flow_early,
    flow_cancel,
    checkpoints_left,
)


def _has_failed_for_good(round: Round, flow: Flow, step: Step) -> bool:
    runs = flow.steps[step]
    if sum(run.outcome == "failed" for run in runs) >= MAX_ATTEMPTS:
        return True
    buried = [run for run in runs if run.outcome == "buried" and not _gives_up(flow, step)]
    return bool(buried) and (not flow.requeues or bool(reasons.for_a_void_requeue(round, flow)))


def _gives_up(flow: Flow, step: Step) -> bool:
    """Returns whether the step is planned to fail, and the flow to catch that."""
    operation = dict(walk(flow.operations)).get(step.place)
    return operation is not None and operation.trouble == "gives up" and step.item == operation.items


def _expected(flow: Flow) -> list[tuple[Place, Step | None]]:
    """Returns the origin of each value in the flow's result: a step, or None for a wait."""
    return [
        (place, step)
        for place, operation in walk(flow.operations)
        for step in ([None] if operation.kind == "wait" else steps_of(flow.id, place, operation))
    ]


def _follows(step: Step, other: Step) -> bool:
    """Returns whether ``other`` waits for ``step``. A compensation waits only for its own flow's inline steps."""
    if _compensates(other) and (step.item or len(step.place) != len(other.place)):
        return False
    return other.place > step.place


def _compensates(step: Step) -> bool:
    return step.place[-1] == COMPENSATION


def _effects(round: Round, step: Step) -> int:
    return round.state.effects.get(step.name, 0)


def _committed_before(round: Round, flow: Flow, deadline: float) -> set[str]:
    """Returns the values of the notifications that a wait with this deadline must see."""
    return {
        each.publish.key
        for each in flow.notifications
        if each.answer is not None
        and each.outcome == "committed"
        and each.answer.at < deadline
        and reasons.exists(round, each)
        and not reasons.for_a_missed_notification(round, each, deadline)
    }
