"""The job that calls ``erase``. Its own arguments usually contain the value, and it must still go on to its end."""

from collections.abc import Iterator

from postroom.base.settings import DetailLevel
from postroom.base.text.matching import Value
from postroom.base.wire.message import Message
from postroom.base.wire.searched_fields import in_headers, in_tenant
from postroom.base.wire.step_key import step_key_in
from postroom.base.wire.tenants import tenant_of
from postroom.brokers.base import Broker
from postroom.core.history.details import call_headers
from postroom.core.queues import registry
from postroom.core.queues.detail_rules import detail_rule_of
from postroom.core.runtime.attempt import running
from postroom.extensions.flows.store import FlowStore

Caller = tuple[str, Message]
"""An event, after the name of its queue."""


def find_callers(broker: Broker) -> list[Caller]:
    """Returns the events that run in this context, and those of the flows that wait for them."""
    attempt = running.get()
    if attempt is None:
        return []
    return [caller for message in attempt.messages for caller in _with_parents(broker, attempt.queue, message)]


def _with_parents(broker: Broker, queue: str, message: Message | None) -> Iterator[Caller]:
    while message is not None:
        yield queue, message
        parent = parent_flow(message)
        if parent is None:
            return
        queue, flow_id = parent
        stored_flow = FlowStore(queue, broker).load(flow_id)
        message = None if stored_flow is None else stored_flow.record.event


def parent_flow(message: Message) -> tuple[str, str] | None:
    """Returns the queue and the id of the flow whose step this event is, if there is one."""
    try:
        key = step_key_in(message)
    except ValueError:  # The header is absent or malformed.
        return None
    return key.queue, key.flow


def describe_later_records(callers: list[Caller], value: Value) -> list[str]:
    """Returns a sentence for each queue whose history may get the value when a caller ends."""
    queues = {queue for queue, message in callers if _may_be_recorded(queue, message, value)}
    sentences = [
        f"A job of {queue} has called erase, and the history may record the value among that job's arguments. "
        "Declare it with keep_details=False and without search_by, or erase again after it has ended."
        for queue in sorted(queues)
    ]
    tenant_queues = {queue for queue, message in callers if in_tenant(value, tenant_of(message.headers))}
    return sentences + [
        f"A job of {queue} has called erase for its own tenant, which the history records when that job ends. "
        "Enqueue it without that tenant, or erase again after it has ended."
        for queue in sorted(tenant_queues)
    ]


def _may_be_recorded(queue_name: str, message: Message, value: Value) -> bool:
    assignment = registry.assignments().get(queue_name)
    if assignment is None:
        return False
    rule = detail_rule_of(assignment.for_event(message.headers))
    body = rule.without_secrets(message.body)
    # What only a failure would keep does not count: a job that raises because of it would never succeed.
    if rule.level is DetailLevel.ALL and (value.in_json(body) or in_headers(value, call_headers(message.headers))):
        return True
    fields = rule.fields_of(body, message.headers)
    return any(value.in_field(path, text) for path, texts in fields.items() for text in texts)
