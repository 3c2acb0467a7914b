"""Finds the pauses that keep a flow's step from starting, although its event has been delivered.

A pause stops the deliveries of one queue or key. But a flow runs many steps in one delivery, and its children wait in
queues that they share with other work. So the broker is asked, in three cases: the consumer has said that the running
flow may be paused; the event belongs to other flows; or the step is a job that runs outside its own queue. A process
trusts the answer "not paused" for ``PAUSE_DELAY``, so the number of queries does not grow with that of the steps.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.policy.controls import PAUSE_DELAY, Setting
from postroom.base.policy.key_rules import QUEUE, KeyRules
from postroom.base.signals import Paused
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import steps_queue
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.base.wire.step_key import step_key_in
from postroom.extend import Broker, broker, find_assignment
from postroom.extensions.results.retries import retry_while_unavailable

MAX_TARGETS: Final = 32
"""How many targets an event inherits. Of more, it keeps the outermost."""
MAX_CACHED: Final = 10_000
MAX_POLL_INTERVAL: Final = 30.0
"""A paused event is tried again after one second, and then after a second more each time, up to so many."""
ITEMS_PER_SECOND: Final = 100
"""The items of a parallel step are tried again at this rate, so that a large one does not keep the workers busy."""

_trusted_until: dict[tuple[str, PauseTarget], float] = {}
"""The monotonic time until which a target counts as not paused, by the broker's URL and the target."""


class PauseTarget(Struct, frozen=True, array_like=True, omit_defaults=True):
    """A queue or, with ``key``, one of its keys. ``fields`` are those that name the key."""

    queue: str
    key: str | None = None
    fields: str = ""

    def __str__(self) -> str:
        if self.queue == ALL_QUEUES:
            return "everything"
        return self.queue if self.key is None else f"its key in {self.queue}"

    def is_paused(self, asked: Broker) -> bool:
        """Asks the broker. Raises BrokerError."""
        if self.key is None:
            return asked.is_paused(self.queue)
        controls = [] if asked.controls is None else asked.controls.of_keys(self.queue, [self.key])
        return any(
            control.setting is Setting.PAUSED and control.value is not None and control.fields == self.fields
            for control in controls
        )


def own_targets(queue: str, event: Message, rules: KeyRules | None) -> list[PauseTarget]:
    """Returns the targets whose pause stops the deliveries of this event."""
    return [PauseTarget(ALL_QUEUES), PauseTarget(queue), *_key_target(queue, event, rules)]


def inherited_targets(queue: str, event: Message) -> list[PauseTarget]:
    """Returns the further targets of an event that is a step or a child of a flow."""
    if h.STEP not in event.headers:
        return []
    targets = []
    with suppress(msgspec.DecodeError):  # The header is usually absent.
        targets = msgspec.json.decode(h.text(event.headers, h.PAUSED_WITH), type=list[PauseTarget])
    parent = step_key_in(event).queue
    if queue != steps_queue(parent):  # That queue is paused together with its flow.
        targets.append(PauseTarget(parent))
    return targets


def former_targets(queues: Sequence[str], event: Message, rules: KeyRules | None) -> list[PauseTarget]:
    """Returns the targets whose pause would have stopped this event under its job's former names."""
    return [target for queue in queues for target in (PauseTarget(queue), *_key_target(queue, event, rules))]


def headers_for_item(queue: str, flow: Message, job_queue: str = "") -> Headers:
    """Returns the headers by which an item inherits the targets of its flow, whose queue the header ``STEP`` names.
    ``job_queue`` is the queue of a job that runs outside it."""
    inherited = dict.fromkeys([*inherited_targets(queue, flow), *_key_target(queue, flow, declared_rules(queue))])
    targets = list(inherited)[:MAX_TARGETS]
    if job_queue:
        targets.append(PauseTarget(job_queue))
    return {h.PAUSED_WITH: msgspec.json.encode(targets).decode()} if targets else {}


def declared_rules(queue: str) -> KeyRules | None:
    assignment = find_assignment(queue)
    return None if assignment is None else assignment.key_rules


def _key_target(queue: str, event: Message, rules: KeyRules | None) -> list[PauseTarget]:
    if rules is None:
        return []
    line = rules.held_line(rules.with_keys(event.headers, event.body))
    return [] if line == QUEUE else [PauseTarget(queue, line[1:], rules.key_fields)]


def may_be_paused(targets: Sequence[PauseTarget]) -> bool:
    """Returns False if ``check`` has nothing to ask or to raise. It does not block."""
    if not targets:
        return False
    asked = broker()
    if not asked.other_processes:
        return any(target.is_paused(asked) for target in targets)
    return not all(_is_trusted(asked, target) for target in targets)


def check(targets: Sequence[PauseTarget], event: Message, own: Sequence[PauseTarget] = ()) -> None:
    """Raises Paused if one of the ``targets`` is paused. For one of the event's ``own``, it does so without a
    delay, because the broker keeps the event until the pause ends. An event whose crashes are used up passes, because
    it only has to record its failure."""
    if h.EXHAUSTED in event.headers:
        return
    for target in (*own, *targets):
        if retry_while_unavailable(partial(_ask, broker(), target)):
            if target in own:
                raise Paused(f"{target} is paused", after=0)
            delay = min(1 + h.number(event.headers, h.PAUSED), MAX_POLL_INTERVAL)
            item = step_key_in(event).item if h.STEP in event.headers else 0
            raise Paused(f"{target} is paused", after=delay + item // ITEMS_PER_SECOND)


def _ask(asked: Broker, target: PauseTarget) -> bool:
    if _is_trusted(asked, target):
        return False
    until = time.monotonic() + PAUSE_DELAY
    if target.key is not None and (asked.controls is None or not asked.controls.pauses(target.queue, 1)):
        target = _any_key(target)
    elif target.is_paused(asked):
        return True
    if asked.other_processes:
        if len(_trusted_until) >= MAX_CACHED:
            _trusted_until.clear()
        _trusted_until[asked.url, target] = until
    return False


def _is_trusted(asked: Broker, target: PauseTarget) -> bool:
    covering = [target] if target.key is None else [target, _any_key(target)]
    return any(time.monotonic() < _trusted_until.get((asked.url, each), 0.0) for each in covering)


def _any_key(target: PauseTarget) -> PauseTarget:
    """Returns what stands in the cache for all keys of the target's queue. No real target has fields but no key."""
    return PauseTarget(target.queue, fields="*")
