"""Turns a flow's checkpoints into its timeline, for operators while it runs, and for the history when it ends."""

from collections import defaultdict
from collections.abc import Iterable
from heapq import nsmallest
from operator import attrgetter
from typing import Final

import msgspec
from msgspec import structs

from postroom.base.formatting import truncate
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.message import time_in_id
from postroom.base.wire.step_key import UNNAMED, item_prefix, reported_name
from postroom.base.wire.steps import RecordedStep, base_name
from postroom.extend import current
from postroom.extensions.results.flow_rows import FlowRows, ItemSummary
from postroom.extensions.results.results import ResultRow
from postroom.extensions.results.states import StepState

from .failure import FinalFailure
from .fingerprint import details_in, source_in
from .identity import parse_identity
from .record import NOTIFIED, WAIT, FlowRecord, taken_in
from .store import PRECISION

MAX_STEPS: Final = 500
"""How many of a flow's latest steps have a row."""
MAX_PARTS: Final = 20
"""How many items of a parallel step have a row. If the step has more, only failed ones do."""
MAX_EXPANDED: Final = 20
"""How many of the latest parallel steps have rows for their items."""
PREVIEW_LENGTH: Final = 300
"""Characters of a result."""
MAX_ERROR_LENGTH: Final = 1000
UNTAKEN: Final = "notification "
"""Begins the name of the row for the notifications that no wait has taken."""


class LoadedRows:
    """Answers the timeline's queries of ``FlowRows`` from the rows of one flow that a replay has in memory."""

    def __init__(self, rows: Iterable[ResultRow]) -> None:
        self._steps: dict[str, ResultRow] = {}
        self._items: defaultdict[str, dict[int, ResultRow]] = defaultdict(dict)
        for row in rows:
            if row.item:
                self._items[row.step][row.item] = row
            elif row.state != StepState.BEGUN:
                self._steps[row.step] = row

    def one(self, event: str, step: str, item: int = 0) -> ResultRow | None:
        return self._items[step].get(item) if item else self._steps.get(step)

    def latest_steps(self, event: str, limit: int, max_bytes: int) -> list[ResultRow]:
        return sorted(self._steps.values(), key=attrgetter("at"))[-limit:]

    def first_items(self, event: str, step: str, limit: int, max_bytes: int) -> list[ResultRow]:
        return nsmallest(limit, self._items[step].values(), key=lambda row: (row.state != StepState.FAILED, row.item))

    def items_by_state(self, event: str) -> list[ItemSummary]:
        groups = defaultdict(list)
        for rows in self._items.values():
            for row in rows.values():
                groups[row.step, row.state].append(row)
        return [
            ItemSummary(*key, len(rows), min(row.item for row in rows), max(row.at for row in rows))
            for key, rows in groups.items()
        ]


def final_timeline(stored: FlowRows | LoadedRows, flow: str, record: FlowRecord) -> tuple[RecordedStep, ...]:
    """Returns the timeline that the history keeps of a flow that ends. It has no results and no tracebacks."""
    return tuple(map(_final, timeline(stored, flow, record, is_dead=False)))


def failed_steps(steps: Iterable[RecordedStep]) -> list[str]:
    """Returns the distinct names of the steps that have failed. A wait that has timed out is no failure."""
    rows: list[RecordedStep] = []
    for step in steps:
        if base_name(step.name) == "all" and step.parts:  # The parts name the functions of ``Run.all``.
            rows.extend(step.parts)
        else:
            rows.append(step)
    failed = (row for row in rows if row.state == "failed" and row.until is None)
    return list(dict.fromkeys(reported_name(row.name, row.function) for row in failed))


def notable_failures(steps: Iterable[RecordedStep]) -> list[str]:
    """Returns the ``failed_steps`` without large parallel steps of which most items have succeeded."""
    return failed_steps(step for step in steps if (step.items or 0) <= max(MAX_PARTS, 2 * step.failed))


def _final(step: RecordedStep) -> RecordedStep:
    state = "cancelled" if step.state == "begun" else step.state
    error = step.error[:MAX_ERROR_LENGTH]
    parts = tuple(map(_final, step.parts))
    return structs.replace(step, state=state, result="", error=error, traceback="", parts=parts, checkpoint=False)


def timeline(stored: FlowRows | LoadedRows, flow: str, record: FlowRecord, is_dead: bool) -> list[RecordedStep]:
    """Returns the latest steps of a flow: those that have ended, in that order, and then the running ones."""
    items: dict[str, list[ItemSummary]] = {}
    for summary in stored.items_by_state(flow):
        items.setdefault(summary.step, []).append(summary)
    steps = []
    used = [*record.taken.items(), *record.discarded]
    rows = stored.latest_steps(flow, MAX_STEPS, PREVIEW_LENGTH)
    unfinished = StepState.RESERVED, StepState.STARTED
    parallel = [row.step for row in rows if row.source and (row.state in unfinished or row.step in items)]
    for row in rows:
        if not record.is_current(row.step):
            continue
        if row.state == StepState.DONE and row.step.startswith(WAIT):
            full_row = row if len(row.body) < PREVIEW_LENGTH else stored.one(flow, row.step)
            if full_row is None or (taken := taken_in(full_row)) is None:
                continue  # release 0.2 has not stored which notification it was
            used.append((taken.name, taken.item))
            notification = stored.one(flow, NOTIFIED + taken.name, taken.item)
            ended = max(row.at, notification.at if notification else 0.0)
            step = RecordedStep(
                row.step, "done", ended, result=_result_preview(notification), notification=taken.name
            )
        elif row.step in parallel:
            step = _parallel(stored, flow, row, items.pop(row.step, []), is_dead=is_dead)
            if row.step in parallel[-MAX_EXPANDED:]:
                if seed := details_in(row.source).seed:
                    step = structs.replace(step, item_id=item_prefix(seed))
                step = structs.replace(step, parts=_parts(stored, flow, row, step))
        else:
            step = _step(row)
        if row.step == record.cancelled_at:
            ended = max(row.at, time_in_id(record.cancellation) or 0.0)
            step = structs.replace(step, state="cancelled", at=ended, until=None, error="", traceback="")
        if base_name(row.step) in UNNAMED:
            location = source_in(row.source).location
            if parse_identity(location).has_module:
                step = structs.replace(step, function=location)
        steps.append(step)
    for name, summaries in items.items():
        latest = max(summary.latest for summary in summaries)
        number = sum(summary.number for summary in summaries)
        if name.startswith(NOTIFIED):
            # Only those that no wait has taken yet are shown by themselves.
            first = max([summaries[0].first, *(item + 1 for used_name, item in used if NOTIFIED + used_name == name)])
            number -= first - summaries[0].first
            if number > 0:
                label = UNTAKEN + name.removeprefix(NOTIFIED) + (f", {number} times" if number > 1 else "")
                value = _result_preview(stored.one(flow, name, first))
                steps.append(RecordedStep(label, "done", latest, result=value, checkpoint=False))
        elif record.is_current(name):  # release 0.2 has deleted the checkpoint of a failed step
            steps.append(RecordedStep(name, "failed" if is_dead else "begun", latest, number, checkpoint=False))
    return sorted(steps, key=lambda step: (step.state == "begun", step.at))


def _step(row: ResultRow) -> RecordedStep:
    if row.state == StepState.DONE:
        return RecordedStep(row.step, "done", row.at, result=_result_preview(row) if row.source else "")
    if row.state == StepState.CANCELLED:
        return RecordedStep(row.step, "cancelled", row.at)
    if row.state == StepState.FAILED and row.source:
        return _failed(RecordedStep(row.step, "failed", row.at), row)
    until = msgspec.json.decode(row.body, type=float | None)
    if row.state == StepState.FAILED:
        return RecordedStep(row.step, "failed", until or row.at, until=until, error="TimeoutError")
    if until is None or until > current().clock() + PRECISION or row.step.startswith(WAIT):
        return RecordedStep(row.step, "begun", row.at, until=until)
    return RecordedStep(row.step, "done", until)


def _parallel(
    stored: FlowRows | LoadedRows, flow: str, row: ResultRow, items: list[ItemSummary], is_dead: bool
) -> RecordedStep:
    body = msgspec.json.decode(row.body)
    count = body if isinstance(body, int) else None
    done = sum(summary.number for summary in items)
    failed = next((summary for summary in items if summary.state == StepState.FAILED), None)
    latest = max((summary.latest for summary in items), default=row.at)
    step = RecordedStep(row.step, "begun", row.at, done, count, failed=0 if failed is None else failed.number)
    if row.state == StepState.FAILED:  # it was given up
        return structs.replace(step, state="cancelled")
    if row.state == StepState.RESERVED and is_dead and count is not None:
        # The failed items were deleted, so that they run again after a requeue. The flow has died at their end.
        flow_row = stored.one(flow, "")
        latest = latest if flow_row is None else max(latest, flow_row.at)
        return structs.replace(step, state="failed", at=latest, done=count, failed=count - done)
    if done == count:
        step = structs.replace(step, state="done" if failed is None else "failed", at=latest)
    first = None if failed is None else stored.one(flow, row.step, failed.first)
    return step if first is None else _failed(step, first)


def _parts(stored: FlowRows | LoadedRows, flow: str, row: ResultRow, step: RecordedStep) -> tuple[RecordedStep, ...]:
    """Returns rows for the items of a parallel step: for all if they are few, and otherwise for the first failed."""
    count = step.items or 0
    calls = details_in(row.source).calls
    is_small = 0 < count <= MAX_PARTS
    if (count == 1 and not calls) or not (is_small or step.error):
        return ()
    ended = {item_row.item: item_row for item_row in stored.first_items(flow, row.step, MAX_PARTS, PREVIEW_LENGTH)}
    failed = [item for item, item_row in ended.items() if item_row.state == StepState.FAILED]
    parts = []
    for item in range(1, count + 1) if is_small else failed:
        name = calls[item - 1] if item <= len(calls) else f"item {item}"
        item_id = f"{step.item_id}{item}" if step.item_id else ""
        part = RecordedStep(name, step.state, step.at, checkpoint=False, item_id=item_id)
        if item in failed:
            part = structs.replace(_failed(part, ended[item]), state="failed", at=ended[item].at, traceback="")
        elif item in ended:
            part = structs.replace(part, state="done", at=ended[item].at, result=_result_preview(ended[item]))
        parts.append(part)
    return tuple(parts)


def _result_preview(row: ResultRow | None) -> str:
    """Returns the first characters of a step's result."""
    if row is None:
        return ""
    # A character has up to 4 bytes in UTF-8. One more byte lets ``truncate`` see that the result is longer.
    return truncate(masked_json(row.body[: 4 * PREVIEW_LENGTH + 1]).decode(errors="replace"), PREVIEW_LENGTH)


def _failed(step: RecordedStep, row: ResultRow) -> RecordedStep:
    failure = msgspec.json.decode(row.body, type=FinalFailure)
    return structs.replace(step, error=failure.summary, traceback=failure.traceback)
