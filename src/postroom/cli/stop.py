"""Stops running jobs. ``postroom running`` lists their ids.

A stopped job becomes a dead letter, which ``postroom dead requeue`` runs again.

The exit status is 1 if a job cannot be stopped, as in a batch.
"""

import sys
from typing import Any

from postroom.base.text.printable import safe, show
from postroom.brokers.base import Broker
from postroom.errors import BrokerError, PostroomError
from postroom.extensions.tenant_ids import refuse_without_tenant
from postroom.operate.events.interventions import stop_running_event

from .app_and_broker import broker_for
from .audit_entries import add_reason, record


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")
    parser.add_argument("ids", metavar="ID", nargs="+", help="the job's id")
    add_reason(parser)


def run(args: Any) -> int:
    broker = broker_for(args, args.name)
    status = 0
    for event in args.ids:
        if stop_running_event(broker, args.name, event):
            record(broker, args, "stop", args.name, f"stopped {event} of {args.name}")
            show(f"{safe(event)} is being stopped, and will be a dead letter")
        else:
            status = 1
            reason = _explain_failure(broker, args.name, event)
            show(f"no worker can stop {safe(event)} of {args.name}: {reason}", file=sys.stderr)
    return status


def _explain_failure(broker: Broker, queue: str, event_id: str) -> str:
    try:
        refuse_without_tenant(broker, queue, event_id)
    except BrokerError:
        raise
    except PostroomError as refusal:
        return safe(str(refusal))
    return "it has ended, waits in the queue, or runs in a batch"
