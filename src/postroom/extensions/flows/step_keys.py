"""A step that runs in the flow's own event, and its idempotency key."""

from contextlib import suppress
from functools import partial
from hashlib import blake2b

from msgspec import Struct

from postroom.base.system.threads import call_with_timeout
from postroom.base.wire.step_key import StepKey, reported_name
from postroom.base.wire.values import ValueType
from postroom.errors import PostroomError
from postroom.extensions.results.results import ResultRow

from .definition import Definition, StepOptions
from .exactly_once import committed_result
from .fingerprint import StepSource
from .journal import Journal
from .step_call import StepCall
from .step_context import RESERVE_TIMEOUT


class Step(Struct):
    """A step that runs in the flow's own event. ``row`` is its checkpoint, once it has one."""

    name: str
    call: StepCall
    type: ValueType
    options: StepOptions
    once: bool
    row: ResultRow | None
    source: StepSource | None = None
    key: str = ""
    """Its idempotency key."""
    has_begun: bool = False
    """Whether an earlier attempt has reserved the key."""
    uses_key: bool = False
    """Whether this attempt has called ``idempotency_key``."""

    @property
    def reported_name(self) -> str:
        return reported_name(self.name, self.call.location)


class StepKeys:
    """Creates, reserves and releases the idempotency keys of a flow's steps."""

    def __init__(self, definition: Definition, journal: Journal) -> None:
        self._definition = definition
        self._journal = journal

    def new(self, call: StepCall) -> str:
        """Returns the idempotency key of a call that has not reserved one. The formula must never change, because
        release 0.3 has handed out keys without reserving them."""
        record = self._journal.record
        queue = self._definition.queue.name
        unique = f"{queue} {self._journal.id} {record.instance} {record.turn} {call.identity}"
        history = self._journal.history
        number = history.occurrence(call)
        while (key := blake2b(f"{unique} {number}".encode(), digest_size=16).hexdigest()) in history.keys:
            number += 1
        return key

    def use(self, step: Step) -> str:
        """Returns the step's idempotency key, and reserves it at its first use. Another thread does the write, so
        that it is no part of a transaction that the step has opened. If that takes too long, ``keep_if_used``
        reserves the key."""
        if not (step.uses_key or step.has_begun or step.once):
            with suppress(TimeoutError):
                call_with_timeout(partial(self.reserve, step), "postroom-key", RESERVE_TIMEOUT)
        step.uses_key = True
        return step.key

    def reserve(self, step: Step) -> None:
        assert step.source is not None
        if not step.has_begun:
            self._journal.reserve_key(step.key, step.name, step.source.text())

    def keep_if_used(self, step: Step, error: BaseException) -> None:
        """Reserves the idempotency key of a failed attempt that has used it, and releases a new key of a ``once``
        step that has not committed. Without a reserved key, a deploy is free to correct the step's arguments."""
        if step.uses_key:
            self.reserve(step)
        elif step.once and not step.has_begun and isinstance(error, Exception):  # after a time limit, it may commit
            with suppress(PostroomError):  # it is unknown whether the transaction has committed
                if not self.has_committed(step):
                    self._journal.release_key(step.key)

    def has_committed(self, step: Step) -> bool:
        return committed_result(self._definition.using, self.of_transaction(step), step.key) is not None

    def of_transaction(self, step: Step) -> StepKey:
        """Returns where a ``once`` step stores its result in the application's database."""
        return StepKey(self._definition.queue.name, self._journal.id, step.name, item=0, count=1)
