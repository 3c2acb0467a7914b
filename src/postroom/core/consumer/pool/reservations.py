"""Keeps other events out of a consumer while a marked suspect runs, because only then does its death prove anything.

That stalls all pools, so it is the last resort. At first a suspect has the consumer to itself only for as long as no
other event wants to start. If a consumer dies while the suspect runs, alone or not, the next one lets its running
events end, and starts no others until the suspect has ended too.
"""

from collections.abc import Mapping
from typing import Final

from postroom.base.wire import headers as h
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import ConsumerLog
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.consumer.state.suspects import Reservation
from postroom.core.consumer.timers import Timers

CHECK_INTERVAL: Final = 0.05  # seconds between checks whether a reservation must end


class Reservations:
    """Makes and ends ``executors.reservation``, which all pools obey, for the suspects of one quarantine."""

    def __init__(
        self,
        executors: Executors,
        queues: Mapping[str, QueueState],
        active: ActiveQueues[QueueState],
        settlement: Settlement,
        log: ConsumerLog,
    ) -> None:
        self._executors = executors
        self._queues = queues
        self._active_queues = active
        self._settlement = settlement
        self._log = log
        self._timers = Timers()

    def reserve_if_needed(self, suspect: InFlightEvent) -> None:
        """Makes a firm reservation if the suspect needs the consumer to itself, and has none yet."""
        if h.needs_worker(suspect.delivery.message.headers) and not self._is_firm_for(suspect):
            self._log.reserves_worker(suspect.delivery)
            self._executors.reserve_for(suspect, is_firm=True)
            self._check_later()

    def _is_firm_for(self, suspect: InFlightEvent) -> bool:
        reservation = self._executors.reservation
        return reservation is not None and reservation.is_firm and reservation.suspect is suspect

    def may_start(self, suspect: InFlightEvent) -> bool:
        """Returns whether the reservation, if there is one, lets the first suspect of a queue start."""
        reservation = self._executors.reservation
        if reservation is None:
            return True
        if reservation.suspect is suspect:
            return self._is_idle()
        # The suspects of a later crash are ahead of the reserving one in its queue, so it waits for them.
        return suspect.delivery.queue == reservation.suspect.delivery.queue and self._is_waiting(reservation.suspect)

    async def record_start(self, suspect: InFlightEvent) -> None:
        """Has the broker record that the suspect starts, and whether it is alone."""
        if self._is_firm_for(suspect):
            await self._settlement.note_alone(suspect)
        elif self._is_idle() and not self._do_others_wait(suspect):
            self._timers.cancel("check")
            self._executors.reserve_for(suspect, is_firm=False)
            await self._settlement.note_alone(suspect)
            self._check_later()
        else:
            await self._settlement.note_accompanied(suspect)

    def _check_later(self) -> None:
        reservation = self._executors.reservation
        self._timers.cancel("check")
        if reservation is not None:
            self._timers.at("check", CHECK_INTERVAL, lambda: self._check(reservation))

    def _check(self, reservation: Reservation) -> None:
        if reservation is not self._executors.reservation:
            return
        if not self._is_held(reservation.suspect):
            self._end(reservation)
        elif not reservation.is_firm and self._do_others_wait(reservation.suspect):
            self._settlement.tasks.start(self._give_way(reservation))
        else:
            self._check_later()

    async def _give_way(self, reservation: Reservation) -> None:
        """Lets other events start, once the broker knows that the suspect is no longer alone."""
        if self._is_held(reservation.suspect):
            await self._settlement.note_accompanied(reservation.suspect)
        self._end(reservation)

    def _end(self, reservation: Reservation) -> None:
        if reservation is not self._executors.reservation:
            return
        self._executors.end_reservation()
        for pool in dict.fromkeys(queue.pool for queue in self._queues.values()):
            if pool is not None:
                pool.feed()

    def _is_idle(self) -> bool:
        return not any(executor.workload.events for executor in self._executors.all)

    def _do_others_wait(self, suspect: InFlightEvent) -> bool:
        if self._active_queues.with_waiting():
            return True
        return any(
            suspect not in group for queue in self._active_queues.with_suspects() for group in queue.suspects.groups
        )

    def _is_held(self, suspect: InFlightEvent) -> bool:
        return self._is_waiting(suspect) or suspect in self._executors.events(suspect.delivery.queue)

    def _is_waiting(self, suspect: InFlightEvent) -> bool:
        return any(suspect in group for group in self._queues[suspect.delivery.queue].suspects.groups)
