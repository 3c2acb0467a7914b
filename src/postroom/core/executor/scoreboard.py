"""The memory that a consumer shares with an executor. Increase ``PROTOCOL`` when its layout changes."""

import mmap
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple
lazy import tempfile

PLACES = 1 << 15
"""How many events have a place on the scoreboard. Place 0 stands for no event."""

SLOTS = 1 << 16
"""More than an executor can use: it adds a slot only for a thread, or for an async event that finds none free."""

ACCOUNTS = 1 << 16
"""How many accounts of CPU time there are. Account 0 stands for none."""
EVENT_LOOP = "(event loop)"
"""The name of the account that all async handlers share. A synchronous one's has the name of its queue."""
HOUSEKEEPING = "(housekeeping)"
"""The name of the account for which no queue is charged."""

CANCELLED = -1.0
"""On the scoreboard, in the place of a time limit: the event is interrupted because it was cancelled."""
SHUTDOWN = -2.0
"""In the same place: the event is interrupted because the grace period of a shutdown is over."""

CUT_OFF = 2
"""In ``Scoreboard.recalled``: the event must not start, and if it runs, it is given back unless it succeeds."""

OFFER_LIFETIME = 1.0
"""The seconds for which an offer to give up a slot counts."""

SENT, RUNNING, FINISHED, STORING = 0, 1, 2, 3
"""An event's states: sent to the executor, and not started; being consumed; consumed; consumed, but its ``LastWrite``
is not stored yet. If the executor dies then, the event runs again, and is no suspect."""

# The memory begins with these fields for each slot. Each field is an integer or a float.
_PLACE = 0  # the place of the slot's event, or of the first event of its batch
_STARTED_AT = 1
_LIMIT = 2  # a time limit that the executor has set
_LIMIT_FOR = 3  # the start time of the event for which that limit and the margin hold
_INTERRUPTION = 4  # why the consumer interrupts an event
_INTERRUPTION_FOR = 5  # the start time of that event
_MARGIN = 6  # the seconds from the executor's limit to the hard one, or negative for the usual margin
_THREAD = 7  # the system's id of the slot's thread
_ACCOUNT = 8  # the account to which that thread's CPU time goes
_JOINED_AT = 9  # the thread's CPU time when that began
_OFFERED_BY = 10  # the place of the latest event that has offered to give the slot up
_OFFERED_AT = 11
_WANTED_FROM = 12  # the place of the latest event whose offer the consumer has accepted
_FIELDS = 13
_FIELD_BYTES = 8

# The settled seconds of each account follow the last slot. These fields come last, and are counted from the end.
_LOOP_DUE = -2
_SLOT_COUNT = -1
_TRAILING_FIELDS = 2


class CpuAccount(NamedTuple):
    """The CPU time of the threads that have left an account, and that which each present one had when it joined."""

    settled_seconds: float
    threads: dict[int, float]


class Scoreboard:
    """Memory that consumer and executor share: the event in each slot, and the state of each event.

    The executor writes an event's state before and after consuming it. If the executor dies, the consumer reads here
    exactly which events were running, and which were consumed but not yet reported. It also reads how long each slot
    has been busy, because all processes of a machine share the monotonic clock.

    ``states`` and ``recalled`` are indexed by an event's place. The consumer sets ``recalled`` and then reads the
    state, and the executor sets the state and then reads ``recalled``. So an event that the consumer has seen as
    unstarted never starts. The consumer sets ``excused`` for an event whose timeout counts as no attempt, because
    another queue may have blocked its event loop. It sets ``may_be_paused`` for one whose queue or key may have been
    paused since its delivery.
    """

    def __init__(self, fd: int, slots: int = SLOTS) -> None:
        self.fd = fd
        self._accounts: dict[str, int] = {}
        self._housekeeping_slots: list[int] = []  # the free ones
        self._accounts_start = _FIELDS * slots
        states = _FIELD_BYTES * (self._accounts_start + ACCOUNTS + _TRAILING_FIELDS)
        size = states + 4 * PLACES
        if os.fstat(fd).st_size < size:
            os.ftruncate(fd, size)
        self._memory = mmap.mmap(fd, size)
        self._dump_offset = size
        self._lock = threading.Lock()
        with memoryview(self._memory) as memory:
            self.states = memory[states : states + PLACES]
            self.recalled = memory[states + PLACES : states + 2 * PLACES]
            self.excused = memory[states + 2 * PLACES : states + 3 * PLACES]
            self.may_be_paused = memory[states + 3 * PLACES :]
            self._integers = memory[:states].cast("Q")
            self._times = memory[:states].cast("d")

    def close(self) -> None:
        for view in (self.states, self.recalled, self.excused, self.may_be_paused, self._integers, self._times):
            view.release()
        self._memory.close()
        os.close(self.fd)

    @property
    def slots(self) -> int:
        """How many slots the executor has added."""
        return self._integers[_SLOT_COUNT]

    @property
    def loop_due(self) -> float:
        """The monotonic time at which the event loop should next write this value, while it runs events."""
        return self._times[_LOOP_DUE]

    @loop_due.setter
    def loop_due(self, moment: float) -> None:
        self._times[_LOOP_DUE] = moment

    def add_slot(self) -> int:
        """Returns the number of a new slot."""
        with self._lock:
            self._integers[_SLOT_COUNT] += 1
            return self._integers[_SLOT_COUNT] - 1

    def set_thread(self, slot: int, native_id: int) -> None:
        self._integers[_FIELDS * slot + _THREAD] = native_id

    def thread(self, slot: int) -> int:
        """Returns the system's id of the thread that runs the slot's events."""
        return self._integers[_FIELDS * slot + _THREAD]

    def open_accounts(self, queues: Iterable[str]) -> None:
        """Numbers the accounts of CPU time. Consumer and executor must pass the same queues in the same order."""
        self._accounts = dict(zip([EVENT_LOOP, HOUSEKEEPING, *queues], range(1, ACCOUNTS), strict=False))

    def switch_account(self, slot: int, name: str) -> None:
        """Charges the calling thread's CPU time to this account from now on, or to none if the name is empty."""
        cpu_time = time.thread_time()
        start = _FIELDS * slot
        previous_account = self._integers[start + _ACCOUNT]
        # In this order, the consumer may miss some seconds until its next reading, but never counts them twice.
        self._integers[start + _ACCOUNT] = 0
        with self._lock:
            self._times[self._accounts_start + previous_account] += cpu_time - self._times[start + _JOINED_AT]
        self._times[start + _JOINED_AT] = cpu_time
        self._integers[start + _ACCOUNT] = self._accounts.get(name, 0)

    def run_as_housekeeping(self, work: Callable[[], None]) -> None:
        """Calls ``work``, and charges its CPU time to ``HOUSEKEEPING``."""
        try:
            slot = self._housekeeping_slots.pop()
        except IndexError:
            slot = self.add_slot()
        self.set_thread(slot, threading.get_native_id())
        self.switch_account(slot, HOUSEKEEPING)
        try:
            work()
        finally:
            self.switch_account(slot, "")
            self._housekeeping_slots.append(slot)

    def read_accounts(self, names: Iterable[str]) -> dict[str, CpuAccount]:
        numbers = {name: self._accounts[name] for name in names if name in self._accounts}
        accounts = {number: CpuAccount(self._times[self._accounts_start + number], {}) for number in numbers.values()}
        for slot in range(self.slots):
            account = accounts.get(self._integers[_FIELDS * slot + _ACCOUNT])
            if account is not None:
                account.threads[self.thread(slot)] = self._times[_FIELDS * slot + _JOINED_AT]
        return {name: accounts[number] for name, number in numbers.items()}

    def take_dump(self) -> str:
        """Returns the stacks that the executor has appended to the file since the last call: see ``STACKS``."""
        dump = os.pread(self.fd, os.fstat(self.fd).st_size - self._dump_offset, self._dump_offset)
        self._dump_offset += len(dump)
        return dump.decode(errors="replace")

    def mark_all(self, places: Iterable[int], state: int) -> None:
        states = self.states
        for place in places:
            states[place] = state

    def occupy(self, slot: int, place: int) -> float:
        """Marks the event as running in this slot. Returns its start time, in monotonic seconds."""
        self.states[place] = RUNNING
        now = time.monotonic()
        # In this order: the consumer may read in between, and must never find an event with a time before it.
        self._times[_FIELDS * slot + _STARTED_AT] = now
        self._integers[_FIELDS * slot + _PLACE] = place
        return now

    def restart(self, slot: int, limit: float | None, margin: float | None = None) -> None:
        """Resets the start time of the slot's event to now. ``limit`` replaces its usual time limit. Together with
        ``limit``, ``margin`` replaces the seconds from there to the hard limit."""
        now = time.monotonic()
        if limit is not None:
            self._times[_FIELDS * slot + _MARGIN] = -1.0 if margin is None else margin
            self._times[_FIELDS * slot + _LIMIT] = limit
            self._times[_FIELDS * slot + _LIMIT_FOR] = now
        self._times[_FIELDS * slot + _STARTED_AT] = now

    def limit(self, slot: int, since: float, usual: float | None) -> float | None:
        """Returns the time limit that the executor has set for the event that started in this slot at the time
        ``since``, or else ``usual``."""
        if self._times[_FIELDS * slot + _LIMIT_FOR] == since:
            return self._times[_FIELDS * slot + _LIMIT]
        return usual

    def margin(self, slot: int, since: float, usual: float | None) -> float | None:
        """Returns the seconds from the soft to the hard limit that the executor has set for the event that started in
        this slot at the time ``since``, or else ``usual``."""
        margin = self._times[_FIELDS * slot + _MARGIN]
        return margin if self._times[_FIELDS * slot + _LIMIT_FOR] == since and margin >= 0 else usual

    def vacate(self, slot: int) -> None:
        """Marks the slot as idle. The start time stays, for a consumer that has just read the place."""
        self._integers[_FIELDS * slot + _PLACE] = 0

    def occupant(self, slot: int) -> tuple[int, float]:
        """Returns the place of the slot's event, or 0 if it is idle, and its start time in monotonic seconds."""
        return self._integers[_FIELDS * slot + _PLACE], self._times[_FIELDS * slot + _STARTED_AT]

    def offer(self, slot: int) -> bool:
        """Offers the slot to other events, and returns whether the consumer has accepted an offer of its event."""
        start = _FIELDS * slot
        place = self._integers[start + _PLACE]
        is_accepted = self._integers[start + _WANTED_FROM] == place
        # The offer of an event that is leaving stays the latest, so that no second one leaves for the same reason.
        self._times[start + _OFFERED_AT] = time.monotonic() + (OFFER_LIFETIME if is_accepted else 0.0)
        self._integers[start + _OFFERED_BY] = place
        return is_accepted

    def offers(self) -> Iterator[tuple[int, int, float]]:
        """Yields the slot, the event's place and the monotonic time of each recent offer."""
        oldest = time.monotonic() - OFFER_LIFETIME
        for slot in range(self.slots):
            start = _FIELDS * slot
            place = self._integers[start + _OFFERED_BY]
            if place and place == self._integers[start + _PLACE] and self._times[start + _OFFERED_AT] > oldest:
                yield slot, place, self._times[start + _OFFERED_AT]

    def accept_offer(self, slot: int, place: int) -> None:
        """Asks the event at this place to give up its slot when it next offers that."""
        self._integers[_FIELDS * slot + _WANTED_FROM] = place

    def interrupt(self, slot: int, since: float, reason: float) -> None:
        """Requests the interruption of the event that started in this slot at the time ``since``. ``reason`` is the
        time limit that it has exceeded, or ``CANCELLED``."""
        self._times[_FIELDS * slot + _INTERRUPTION] = reason
        self._times[_FIELDS * slot + _INTERRUPTION_FOR] = since

    def interruption(self, slot: int, since: float) -> float | None:
        """Returns the reason for interrupting the event that started in this slot at the time ``since``, if any."""
        if self._times[_FIELDS * slot + _INTERRUPTION_FOR] == since:
            return self._times[_FIELDS * slot + _INTERRUPTION]
        return None


def new_scoreboard_file() -> int:
    """Returns a file descriptor of anonymous memory, which is freed when the last process has closed it."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("postroom-scoreboard")
    fd, path = tempfile.mkstemp(prefix="postroom-scoreboard-")
    os.unlink(path)  # noqa: PTH108
    return fd
