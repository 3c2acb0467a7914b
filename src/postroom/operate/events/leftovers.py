"""Finds and removes what a renamed or deleted job or flow has left in the broker."""

import sys
from typing import Final

from msgspec import Struct

from postroom.base.formatting import pluralize
from postroom.base.text.shell import shell_command
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import MissingQueue
from postroom.brokers.questions import ANSWER_TIMEOUT
from postroom.core.consumer.schedules.schedule_publisher import schedule_stream_name
from postroom.core.queues import registry
from postroom.errors import PostroomError, UnknownQueue
from postroom.extensions.results.flow_rows import count_by_state, find_flow_rows
from postroom.extensions.results.states import NOT_ENDED
from postroom.operate.queue_names import with_flow_queues

from .cancel import purge_dead_letters, purge_queue

_IN_USE: Final = "a worker still serves the queue {!r}: deploy the code without it, or stop that worker"


class Leftovers(Struct):
    """The ``queues`` of a former job or flow, beginning with its own, and what they hold."""

    queues: list[str]
    events: int = 0
    dead_letters: int = 0
    flows: int = 0

    def __str__(self) -> str:
        flows = f", {pluralize(self.flows, 'unfinished flow')}" if self.flows else ""
        letters = pluralize(self.dead_letters, "dead letter")
        return f"{', '.join(self.queues)} with {pluralize(self.events, 'job')}{flows} and {letters}"


def find_leftovers(broker: Broker, queue: str) -> Leftovers:
    """Counts what a former job or flow has left. Raises PostroomError if its queue does not exist, is still
    declared, or has a worker."""
    if any(declaration.name == queue for declaration in registry.queues()):
        raise PostroomError(
            f"the application still declares the queue {queue!r}: delete it from the code first, or only empty it "
            f"with {shell_command(t'postroom purge_queue {queue}')}"
        )
    if not broker.has_queue(queue) and queue not in broker.without_queue():
        raise UnknownQueue(f"there is no queue {queue!r}")
    leftovers = Leftovers(with_flow_queues(broker, queue))
    for name in leftovers.queues:
        _add_queue_counts(broker, name, leftovers)
    # The figures may lack a worker that is stopping, or whose queue is paused.
    if reports := broker.reports(dict.fromkeys(leftovers.queues, 0), ANSWER_TIMEOUT):
        raise PostroomError(_IN_USE.format(reports[0].queue))
    flow_rows = find_flow_rows(broker, queue)
    if flow_rows is not None:
        counts = count_by_state(flow_rows.table, [queue], list(NOT_ENDED))
        leftovers.flows = sum(counts.get(queue, {}).values())
    return leftovers


def _add_queue_counts(broker: Broker, queue: str, leftovers: Leftovers) -> None:
    if not broker.counts_exactly:
        leftovers.events += len(broker.peek_delayed(queue, sys.maxsize))
    try:
        figures = broker.figures(queue)
    except MissingQueue:
        return
    if figures.consumers:
        raise PostroomError(_IN_USE.format(queue))
    leftovers.events += figures.ready + (figures.delayed or 0)
    leftovers.dead_letters += figures.dead


def remove_leftovers(broker: Broker, leftovers: Leftovers) -> None:
    """Deletes the queues with all that they hold. The history and the results stay until they expire. It can be
    repeated after an interruption. Raises PostroomError if a queue is used meanwhile."""
    # This comes first, so that an account without the right to delete fails before any job is removed.
    broker.delete_stream(schedule_stream_name(leftovers.queues[0]))
    for queue in leftovers.queues:
        _empty_queue(broker, queue)
    for queue in reversed(leftovers.queues):
        if not broker.delete_queue(queue):
            raise PostroomError(
                f"the queue {queue!r} was emptied but not removed, because it has a new job or a worker: stop the "
                "code that still uses it, and try again"
            )


def _empty_queue(broker: Broker, queue: str) -> None:
    broker.declare(queue)  # Only its delayed events or its dead letters may be left.
    purge_queue(broker, queue)
    purge_dead_letters(broker, queue)
    flow_rows = find_flow_rows(broker, queue)
    if flow_rows is not None:
        flow_rows.forget_flows(*NOT_ENDED)
