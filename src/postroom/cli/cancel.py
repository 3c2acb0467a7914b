"""Cancels jobs that have not started, and waiting or sleeping flows. ``postroom peek Q`` lists waiting jobs.

A unique prefix of the id is enough if the job is among at most 10,000 delayed ones. It must include the tenant, if
the id has one. Use ``postroom stop`` for running jobs.

The exit status is 1 if a job has run, is running, or does not exist. On RabbitMQ, an unknown or finished job counts
as cancelled.

Name the application, so that Django's tasks and Celery's results learn of the cancellation too.
"""

import sys
from collections.abc import Callable
from typing import Any

from postroom.base.text.printable import safe, show
from postroom.base.wire.states import CancelOutcome
from postroom.brokers.base import Broker
from postroom.errors import BrokerError, PostroomError
from postroom.extensions.tenant_ids import refuse_without_tenant
from postroom.operate.events.abbreviations import resolve_id
from postroom.operate.events.cancel import cancel_waiting_event

from .app_and_broker import broker_for
from .audit_entries import add_reason, record

MAX_DELAYED = 10_000  # if more events are delayed, ids must be given in full


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")
    parser.add_argument("ids", metavar="ID", nargs="+", help="the job's id, or its beginning")
    add_reason(parser)


def run(args: Any) -> int:
    broker = broker_for(args, args.name)

    def act(id: str) -> bool | None:
        outcome = cancel_waiting_event(broker, args.name, id)
        if outcome is not CancelOutcome.TOO_LATE:
            record(broker, args, "cancel", args.name, f"cancelled {id} of {args.name}")
        return outcome.answer

    failure = "was not cancelled, because it has run, is running, or does not exist"
    return for_each_id(args, broker, act, "is cancelled", failure)


def for_each_id(args: Any, broker: Broker, act: Callable[[str], bool | None], done: str, failed: str) -> int:
    """Calls ``act`` with each id in ``args.ids``, and prints the id with the text ``done`` or ``failed``.

    ``act`` returns whether it succeeded, or None if that is unknown. An id that does not succeed is tried as the
    prefix of a delayed event's id. Returns exit status 1 if any id fails, is ambiguous or leaves out its tenant.
    """
    status = 0
    for given_id in args.ids:
        result = act(given_id)
        if result:
            show(f"{safe(given_id)} {done}")
            continue
        try:
            whole_id = _find_delayed_id(broker, args.name, given_id)
            if whole_id is None:
                refuse_without_tenant(broker, args.name, given_id)
        except BrokerError:
            raise
        except PostroomError as refusal:
            status = 1
            note = f". A job whose whole id is {given_id} will not run" if result is None else ""
            show(safe(f"{refusal}{note}"), file=sys.stderr)
            continue
        if whole_id is not None and act(whole_id):
            show(f"{safe(whole_id)} {done}")
            continue
        if whole_id is None and result is None:
            show(
                f"{safe(given_id)} will not run if it still waits in {args.name}. The broker cannot tell whether it "
                "does"
            )
            continue
        status = 1
        show(f"{safe(given_id)} of {args.name} {failed}", file=sys.stderr)
    return status


def _find_delayed_id(broker: Broker, queue: str, text: str) -> str | None:
    """Returns the id of the delayed event that the text stands for, or None. Raises what ``resolve_id`` raises."""
    delayed = broker.peek_delayed(queue, MAX_DELAYED + 1)
    if len(delayed) > MAX_DELAYED:
        return None
    key = resolve_id(broker, text, [(queue, message.id) for _, message in delayed])
    if key is None:
        return None
    _, event_id = key
    return event_id
