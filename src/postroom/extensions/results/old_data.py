"""Finds the flows and results that release 0.11 and earlier have stored for a tenant, under an id without that
tenant."""

import msgspec
from msgspec import Struct

from postroom.base.wire.message import Message
from postroom.base.wire.tenants import split_id
from postroom.extend import Broker, may_belong_to

from .outcome_rows import OutcomeRows
from .outcomes import stored_outcome
from .results import require_results
from .states import NOT_ENDED, ResultState


class _UnfinishedFlow(Struct):
    """The part of a flow's row that has its first event. Release 0.2 has stored a time or a text instead."""

    event: Message | None = None


def owns_former_row(broker: Broker, queue: str, event_id: str) -> bool | None:
    """Returns whether this id's tenant owns what the table ``results`` has under the id without it, or None if there
    is nothing. A row that does not say whose it is counts for every tenant, as it did then. Raises BrokerError."""
    former_id, label = split_id(event_id)
    stored = stored_outcome(broker, queue, former_id) if label else None
    if stored is None:
        return None
    if stored.row.state in NOT_ENDED:
        flow = msgspec.json.decode(stored.row.body, type=_UnfinishedFlow | float | str | None)
        start = flow.event if isinstance(flow, _UnfinishedFlow) else None
        headers = None if start is None else start.headers
    elif stored.row.state == ResultState.DONE or stored.is_flow:
        headers = OutcomeRows.of(require_results(broker, queue)).read_tenant(former_id)
    else:
        return None  # The job has no result. If it is a dead letter, the broker knows its tenant.
    return headers is None or may_belong_to(label, headers)
