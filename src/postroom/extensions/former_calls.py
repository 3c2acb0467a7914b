"""Keeps the calls under a former name in view: for lookups, for pauses, and for the ids of flows."""

import inspect
from collections.abc import Sequence
from typing import Any
lazy import asyncio

from msgspec import Struct

from postroom.base.signals import Drop
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.states import EventState, Outcome
from postroom.base.wire.tenants import Tenant, is_chosen
from postroom.extend import (
    Address,
    Attempt,
    Broker,
    Extension,
    Handler,
    Route,
    addresses_in_use,
    assignments,
    current,
    id_at,
    names_of_flow,
    stated_addresses,
)

from .flows import pauses
from .flows.signals import has_flow
from .flows.store import FlowStore
from .locate import EventFacts, ending_of, locate
from .tenant_ids import find_id, former_attempt


class FoundCall(Struct, frozen=True):
    """Where a call is stored, and how it stands."""

    queue: str
    event_id: str
    facts: EventFacts

    @property
    def awaits_forwarding(self) -> bool:
        is_waiting = self.facts.state in (EventState.READY, EventState.DELAYED)
        return is_waiting and self.queue not in current().registry.assignments


def find_call(broker: Broker, route: Route[Any], given_id: str, tenant: Tenant) -> FoundCall:
    """Looks for a call under the present and the former names of its job or flow. Raises BrokerError."""
    calls = []
    # The present address comes last, so that a call is not missed while it is forwarded.
    for address in (*addresses_in_use(broker, route), Address.of(route)):
        calls.append(_find_at(broker, address, id_at(address, route, given_id), tenant))
    return max(reversed(calls), key=lambda call: _relevance(broker, call))


def _find_at(broker: Broker, address: Address, given_id: str, tenant: Tenant) -> FoundCall:
    queue = address.queue
    event_id = find_id(broker, address, given_id, tenant)
    facts = locate(broker, queue, event_id)
    may_be_former = given_id != event_id and (not facts.is_found or facts.outcome is Outcome.CANCELLED)
    attempt = former_attempt(broker, queue, event_id) if may_be_former else None
    if attempt is not None and (ending := ending_of(attempt)) is not None:
        return FoundCall(queue, attempt.id, ending)
    return FoundCall(queue, event_id, facts)


def _relevance(broker: Broker, call: FoundCall) -> int:
    """Ranks what the addresses say about one id. A cancellation says least where it is recorded without a call: on
    RabbitMQ, and for the duplicate of a flow."""
    facts = call.facts
    if not facts.is_found:
        return int(facts.is_guess)
    if facts.outcome is None:
        return 5
    if facts.outcome is Outcome.SUCCEEDED and facts.stored is None:
        return 3  # It may be a duplicate that ``once`` has skipped, and then the result is elsewhere.
    is_discarded = facts.outcome in (Outcome.CANCELLED, Outcome.DROPPED)
    return 2 if is_discarded and (has_flow(call.queue) or not broker.deletes_events) else 4


class FormerNames(Extension):
    """The extension for jobs and flows with ``formerly``. A pause of a former name holds for the present one, and a
    flow's id is taken under all its names."""

    def wrap(self, queue: str, handler: Handler) -> Handler:
        assignment = assignments()[queue]
        other_names = [name for name in names_of_flow(queue) if name != queue]

        def targets_of(event: Message) -> list[pauses.PauseTarget]:
            job = assignment.for_event(event.headers)
            former_queues = [address.queue for address in stated_addresses(job) if not address.job]
            return pauses.former_targets(former_queues, event, assignment.key_rules)

        def admit(event: Message) -> None:
            _drop_if_begun(other_names, event)
            pauses.check(targets_of(event), event)

        def run(attempt: Attempt) -> Any:
            admit(attempt.messages[0])
            return handler(attempt)

        async def run_async(attempt: Attempt) -> Any:
            event = attempt.messages[0]
            if other_names or pauses.may_be_paused(targets_of(event)):
                await asyncio.to_thread(admit, event)
            return await handler(attempt)

        return run_async if inspect.iscoroutinefunction(handler) else run


def _drop_if_begun(other_names: Sequence[str], event: Message) -> None:
    """Raises Drop for the start of a flow whose id has begun under another name."""
    if not is_chosen(event.id) or not h.is_first_start(event.headers):
        return
    for name in other_names:
        stored = FlowStore(name).load(event.id)
        if stored is not None and not stored.is_cancelled:
            raise Drop(f"a flow with this id has begun under the name {name!r}")
