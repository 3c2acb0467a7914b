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
    """Finds queues that have ready events according to the broker, and none according to their consumers.

    The broker's count and the consumers' reports are not read at the same instant, so they also disagree about an
    event that has just arrived. A disagreement is therefore a problem only if it lasts through several readings.
    """

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._confirmed_queues: set[str] = set()

    def find(self, states: Iterable[ListedQueue], get_thresholds: ThresholdLookup) -> list[Problem]:
        """Returns a problem for each such queue. It takes a few seconds to confirm a new one. Raises BrokerError."""
        suspects = _find_suspects(states, get_thresholds)
        confirmed_suspects = [state for state in suspects if state.queue in self._confirmed_queues]
        new_suspects = [state for state in suspects if state.queue not in self._confirmed_queues]
        for _ in range(CONFIRMATIONS):
            if not new_suspects:
                break
            time.sleep(CONFIRMATION_INTERVAL)
            listing = list_queues_in_broker(self._broker, [state.queue for state in new_suspects])
            new_suspects = _find_suspects(listing.queues, get_thresholds)
        self._confirmed_queues = {state.queue for state in confirmed_suspects + new_suspects}
        return [_make_problem(state) for state in confirmed_suspects + new_suspects]


def _find_suspects(states: Iterable[ListedQueue], get_thresholds: ThresholdLookup) -> list[ListedQueue]:
    return [state for state in states if is_overlooked(state.observation, get_thresholds(state.queue))]


def _make_problem(state: ListedQueue) -> Problem:
    count = backlog(state.figures_or_empty.ready, state.reports)
    description = (
        "Jobs are not being run, because the workers wrongly find the queue empty."
        f" The broker has {pluralize(count, 'job')} ready. Restart the workers, so that they read the queue again."
    )
    level = level_without_worker(state)
    return Problem.of_queue(state.queue, level, CheckState.STUCK, description, "postroom help stuck", count=count)
