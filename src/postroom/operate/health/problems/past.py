"""Reads what the consumers have recorded in the last hours, to which the present is compared."""

import time
from collections import defaultdict
from typing import Final

from msgspec import Struct

from postroom.base.policy.backlog import Minute
from postroom.base.policy.cut_offs import CutOff
from postroom.base.system.threads import on_new_loop
from postroom.base.wire.stream import Entry
from postroom.brokers.base import Broker
from postroom.brokers.stream_range import read_to
from postroom.core.consumer.metrics_records import METRICS, Outcomes

PERIOD: Final = 8 * 3600.0


class _Record(Struct):
    """The fields that are needed of an entry of ``metrics.stream``."""

    host: str
    pid: int
    at: float
    queues: dict[str, Outcomes]
    release: str = ""
    cut_off: list[CutOff] = []


class Past:
    """The last ``PERIOD`` of ``metrics.stream``. Each ``update`` reads only the new entries."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._minutes: defaultdict[str, dict[float, Minute]] = defaultdict(dict)
        self._cut_offs: set[CutOff] = set()
        self._offset: int | None = None  # of the latest entry that was read

    def minutes(self, queue: str) -> list[Minute]:
        """Returns the minutes in which the queue has consumed events, oldest first."""
        return [minute for _, minute in sorted(self._minutes.get(queue, {}).items())]

    def cut_offs(self, queue: str) -> list[CutOff]:
        return [each for each in self._cut_offs if each.queue == queue]

    def update(self) -> None:
        """Reads the new entries of the stream, and discards what is older than ``PERIOD``. Raises BrokerError."""
        newest, begin = self._broker.newest(METRICS), time.time() - PERIOD
        if newest.offset != self._offset and newest.message.published > begin + 60:
            if self._offset is not None and newest.offset < self._offset:  # the stream was replaced
                self._offset = None
                self._minutes.clear()
            on_new_loop(lambda: self._read_to(newest.offset), "postroom-problems")
        self._cut_offs = {each for each in self._cut_offs if each.at > begin}
        for minutes in self._minutes.values():
            for old in [began for began in minutes if began < begin]:
                del minutes[old]

    async def _read_to(self, last: int) -> None:
        reader = self._broker.reader(METRICS, None if self._offset is None else self._offset + 1, PERIOD)
        await read_to(reader, METRICS, last, self._add_page)

    def _add_page(self, page: list[Entry]) -> None:
        for entry in page:
            self._add(entry)

    def _add(self, entry: Entry) -> None:
        self._offset = entry.offset
        if (record := entry.decode(_Record)) is None:
            return
        self._cut_offs.update(record.cut_off)
        began = record.at // 60 * 60
        for queue, outcomes in record.queues.items():
            if outcomes.consumed:
                minute = self._minutes[queue].setdefault(began, Minute(began))
                minute.consumed += outcomes.consumed
                minute.seconds += outcomes.seconds
                minute.consumers.add((record.host, record.pid))
                minute.release = record.release
