"""Exports a job as the JSON that ``postroom replay`` runs, and reads that JSON again."""

import json
from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.version import VERSION
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.states import Outcome
from postroom.base.wire.step_key import item_id
from postroom.brokers.base import Broker
from postroom.core.queues.roles import role_of
from postroom.errors import PostroomError
from postroom.extensions.flows.fingerprint import details_in
from postroom.extensions.flows.history import ONCE
from postroom.extensions.flows.record import stored_in
from postroom.extensions.results.results import ResultRow, find_results
from postroom.extensions.results.states import ENDED, StepState

from .enqueue import attempt_with_call
from .state_filter import HISTORY
from .story import EventStory

FORMAT: Final = 1
_HAS_ENDED: Final = "the flow has ended, and its checkpoints are deleted"


class ExportedRow(Struct, frozen=True):
    """A ``ResultRow`` whose body is text."""

    step: str
    item: int
    state: int
    source: str
    body: str
    at: float

    @classmethod
    def of(cls, row: ResultRow) -> ExportedRow:
        return cls(row.step, row.item, row.state, row.source, _as_text(row.body), row.at)

    def row(self) -> ResultRow:
        return ResultRow(self.step, self.item, self.state, self.source, _as_bytes(self.body), self.at)


class ExportedFlow(Struct, frozen=True):
    """A flow's own row and its checkpoints."""

    queue: str
    id: str
    checkpoints: list[ExportedRow]


class ExportedJob(Struct, frozen=True):
    """The contents of an export. ``payload`` is the stored JSON as text, so that no number or secret is converted.
    ``flows`` has the job itself if it is a flow that has begun, and then the child flows whose results it lacks."""

    format: int
    postroom: str
    queue: str
    id: str
    published: float
    payload: str
    headers: Headers
    flows: list[ExportedFlow] = []

    def message(self) -> Message:
        return Message(self.id, _as_bytes(self.payload), dict(self.headers), self.published)

    def as_json(self) -> str:
        """Returns the file's text, which is ASCII. Unlike msgspec, ``json`` can write bytes that were not UTF-8."""
        return json.dumps(msgspec.to_builtins(self), indent=2)


def parse_export(text: bytes, name: str) -> ExportedJob:
    """Reads the export in the file ``name``. Raises PostroomError."""
    try:
        exported = msgspec.convert(json.loads(text), ExportedJob)
    except (ValueError, RecursionError) as error:
        raise PostroomError(
            f"{name} is not an exported job ({error}): create one with postroom job ID --export"
        ) from error
    if exported.format != FORMAT:
        raise PostroomError(f"Postroom {exported.postroom} has exported {name} in a newer format: upgrade Postroom")
    return exported


def export_obstacle(story: EventStory) -> str:
    """Returns why the job cannot be exported, or an empty string if it can. It reads nothing."""
    if story.now is None:
        return "nothing is known about it. Check its id and its queue"
    if role_of(story.queue) is QueueRole.SIGNALS:
        return "it is a signal to a flow. Export the flow instead"
    if story.is_flow:
        return _HAS_ENDED if _has_flow_ended(story) else ""
    if _message_in_broker(story) is not None:
        return ""
    if role_of(story.queue) is QueueRole.STEPS:
        return "the broker does not show this step. Export its flow instead"
    if attempt_with_call(story) is None:
        return f"the broker does not show it, and the history has not kept all its arguments ({story.details_advice})"
    return ""


def _has_flow_ended(story: EventStory) -> bool:
    """Returns whether a flow is done or cancelled. If it has caught a step's failure, its last attempt has failed."""
    if story.outcome is not None:
        return story.outcome is not Outcome.FAILED
    is_only_in_history = story.now is not None and story.now.state == HISTORY
    return is_only_in_history and bool(story.attempts) and story.attempts[-1].ending == "done"


def export_job(broker: Broker, story: EventStory) -> ExportedJob:
    """Returns the export of a job, and changes nothing. Raises PostroomError."""
    refusal = f"job {story.id} of {story.queue} cannot be exported"
    if obstacle := export_obstacle(story):
        raise PostroomError(f"{refusal}: {obstacle}")
    flows = list(_export_flows(broker, story.queue, story.id)) if story.is_flow else []
    message = _message_in_broker(story)
    if flows:
        stored = stored_in(flows[0].checkpoints[0].row())
        if stored.state in ENDED:
            raise PostroomError(f"{refusal}: {_HAS_ENDED}")
        message = stored.record.event or message  # Release 0.2 has not always stored the event.
    elif message is None and not story.is_flow:
        message = _message_in_history(story)
    if message is None:
        raise PostroomError(f"{refusal}: {_HAS_ENDED}")
    payload = _as_text(message.body)
    return ExportedJob(FORMAT, VERSION, story.queue, story.id, message.published, payload, message.headers, flows)


def is_open_parallel_step(row: ResultRow) -> bool:
    """Returns whether this is the checkpoint of a parallel step that has not been given up."""
    if row.item or not row.step or row.step.startswith(ONCE):
        return False
    return row.state in (StepState.RESERVED, StepState.STARTED) and bool(row.source and details_in(row.source).seed)


def _export_flows(broker: Broker, queue: str, flow_id: str) -> Iterator[ExportedFlow]:
    """Yields a flow that has begun, and its descendants whose results are missing."""
    results = find_results(broker, queue)
    rows = [] if results is None else sorted(results.read_rows(flow_id), key=lambda row: (row.step, row.item))
    if not rows or rows[0].step:
        return
    yield ExportedFlow(queue, flow_id, list(map(ExportedRow.of, rows)))
    stored_items = {(row.step, row.item) for row in rows}
    for row in filter(is_open_parallel_step, rows):
        details = details_in(row.source)
        for item in range(1, msgspec.json.decode(row.body, type=int) + 1):
            child_queue = details.child_queue(item)
            if child_queue and (row.step, item) not in stored_items:
                yield from _export_flows(broker, child_queue, item_id(details.seed, item))


def _message_in_broker(story: EventStory) -> Message | None:
    hit = story.now
    if hit is None or hit.state == HISTORY or hit.body is None:
        return None
    return Message(story.id, hit.body, hit.headers, hit.published or 0.0)


def _message_in_history(story: EventStory) -> Message:
    attempt = attempt_with_call(story)
    assert attempt is not None
    headers = dict(attempt.headers or {})
    if attempt.name:
        headers[h.NAME] = attempt.name
    return Message(story.id, attempt.payload or b"", headers, attempt.published)


def _as_text(body: bytes) -> str:
    return body.decode(errors="surrogateescape")


def _as_bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")
