"""Decides whether a deploy may correct the arguments of a parallel step that has buried its flow.

An item may change if it has failed without having used its idempotency key. It keeps its id, so a child flow keeps
its checkpoints, which protect its own finished steps.
"""

from collections.abc import Collection
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.wire.message import Message
from postroom.base.wire.step_key import item_id, step_key_in
from postroom.extensions.results.results import MAX_RETENTION, ResultRow
from postroom.extensions.results.states import FlowState, StepState

from .fingerprint import details_in, digest_of, field_hashes, same_fields
from .history import History
from .record import CORRECTION
from .store import FlowStore

_USED_KEY: Final = CORRECTION + "key "

Calls = list[tuple[str, object]]
"""The function and the arguments of each item of a step."""


class CorrectableItems(Struct, frozen=True):
    """The ``items`` of a step whose arguments may change, and the hashes of the ``rest`` of the step."""

    items: set[int]
    rest: dict[str, str]


def note_used_key(event: Message) -> None:
    """Stores that the item of this event may have had an effect under its idempotency key."""
    key = step_key_in(event)
    store = FlowStore(key.queue, epoch=event.epoch)
    if store.wants(key):
        store.results.add(key.flow, _USED_KEY + event.id, 0, StepState.DONE, "", b"null", MAX_RETENTION)


def allow(store: FlowStore, flow: str, history: History, step: str, calls: Calls) -> None:
    """Stores which items of a failed step may be corrected."""
    seed = details_in(history.rows[step, 0].source).seed
    failed = [row.item for row in history.rows.values() if row.step == step and row.state == StepState.FAILED]
    items = {item for item in failed if _USED_KEY + item_id(seed, item) not in history.corrections}
    body = msgspec.json.encode(CorrectableItems(items, _hashes_without(items, calls)))
    store.results.forget_named_steps(flow, [CORRECTION + seed])
    store.results.add(flow, CORRECTION + seed, 0, StepState.DONE, "", body)


def is_allowed(history: History, step: ResultRow, calls: Calls) -> bool:
    """Returns whether these calls differ from those of the checkpoint ``step`` only where they may."""
    details = details_in(step.source)
    row = history.corrections.get(CORRECTION + details.seed)
    if row is None or not details.seed or step.state != StepState.RESERVED:
        return False
    correctable = msgspec.json.decode(row.body, type=CorrectableItems)
    for item in correctable.items:  # Somebody may have requeued the item's own dead letter since.
        event_id = item_id(details.seed, item)
        if (step.step, item) in history.rows or _USED_KEY + event_id in history.corrections:
            return False
        if (queue := details.child_queue(item)) and not _takes_new_arguments(queue, event_id):
            return False
    return same_fields(correctable.rest, _hashes_without(correctable.items, calls))


def _takes_new_arguments(queue: str, child: str) -> bool:
    stored = FlowStore(queue).load(child)
    return stored is None or (stored.state is FlowState.DEAD and not stored.record.turn)


def _hashes_without(items: Collection[int], calls: Calls) -> dict[str, str]:
    functions = [function for function, _ in calls]
    rest = [functions, [arguments for item, (_, arguments) in enumerate(calls, 1) if item not in items]]
    return field_hashes(rest, digest_of(rest))
