"""Finds events that the broker counts as ready, while the queue's consumers say that it is empty."""

import time
from collections.abc import Iterable
from typing import Final

from postroom.base.formatting import pluralize
from postroom.base.policy.checks import CheckState, is_overlooked
from postroom.base.policy.report import backlog
from postroom.base.problem import Problem
from postroom.brokers.base import Broker
from postroom.operate.health.listing import ListedQueue, list_queues_in_broker
from postroom.operate.health.queue_state import ThresholdLookup, level_without_worker

CONFIRMATIONS: Final = 6
CONFIRMATION_INTERVAL: Final = 0.5  # seconds; together they must outlast ``checks.JUST_EMPTIED``


class OverlookedEventFinder:
    """The count and the reports are not read at the same instant, so they also disagree about an event that has just
    arrived. A disagreement is therefore a problem only if it lasts through several further readings."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._confirmed: set[str] = set()

    def find(self, states: Iterable[ListedQueue], bounds_of: ThresholdLookup) -> list[Problem]:
        """Returns a problem for each such queue. It takes a few seconds to confirm a new one. Raises BrokerError."""
        suspects = _suspects(states, bounds_of)
        known = [state for state in suspects if state.queue in self._confirmed]
        new = [state for state in suspects if state.queue not in self._confirmed]
        for _ in range(CONFIRMATIONS):
            if not new:
                break
            time.sleep(CONFIRMATION_INTERVAL)
            listed = list_queues_in_broker(self._broker, [state.queue for state in new])
            new = _suspects(listed.queues, bounds_of)
        self._confirmed = {state.queue for state in known + new}
        return [_problem(state) for state in known + new]


def _suspects(states: Iterable[ListedQueue], bounds_of: ThresholdLookup) -> list[ListedQueue]:
    return [state for state in states if is_overlooked(state.observation, bounds_of(state.queue))]


def _problem(state: ListedQueue) -> Problem:
    count = backlog(state.figures_or_empty.ready, state.reports)
    what = f"the broker has {pluralize(count, 'job')} ready, but its workers find it empty: restart them"
    level = level_without_worker(state)
    return Problem(level, CheckState.STUCK, state.queue, what, "postroom help stuck", state.queue, count=count)
