"""An executor as its consumer sees it."""

import asyncio

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.session import Delivery
from postroom.core.consumer.processes import executor_process, workload
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.failure import Recalled
from postroom.core.executor.protocol import QueueDeclaration, Start
from postroom.core.executor.slot import Slot
from postroom.core.queues.options import HandlerKind

DECLARED = QueueDeclaration(
    name="q", kind=HandlerKind.FUNCTION, max_attempts=1, backoff=1.0, max_crashes=1, max_bytes=1000
)


class Looked(dict[int, InFlightEvent]):
    """Events in hand. ``times``: how often somebody has asked whether there are any."""

    times = 0

    def __len__(self) -> int:
        self.times += 1
        return 1


def test_the_consumer_does_not_spin_while_an_executor_ends_without_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor_process, "python_command", lambda *words: ["sleep", "60"])

    async def end() -> int:
        executor = ExecutorProcess(0.0, asyncio.get_running_loop())
        executor.spawn(Start("", {}, [], foreground=False))
        looked = executor.workload.events = Looked()
        executor.end()
        await asyncio.sleep(0.3)
        executor.kill()
        executor.process.wait()
        return looked.times

    assert 0 < asyncio.run(end()) <= 3


def test_an_event_keeps_its_place_however_many_pass_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """No later event may take the place of one that still runs, as the executor reports places."""
    monkeypatch.setattr(workload, "PLACES", 8)
    monkeypatch.setattr(executor_process, "python_command", lambda *words: ["true"])  # nobody need run them

    async def pass_by() -> None:
        executor = ExecutorProcess(1.0, asyncio.get_running_loop())
        executor.spawn(Start("", {}, [], foreground=False))
        executor.serve([DECLARED], 1)
        slow, *others = [InFlightEvent(Delivery("q", Message(new_id(), b"", {}, 0.0), 0, None)) for _ in range(30)]
        executor.workload.assign("q", [slow])
        for event in others:
            executor.workload.assign("q", [event])
            (place,) = (place for place, each in executor.workload.events.items() if each is event)
            assert executor.workload.take([place]) == [event]
        assert list(executor.workload.events.values()) == [slow]
        executor.process.wait()

    asyncio.run(pass_by())


def test_an_event_that_is_held_back_does_not_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """The consumer has then told somebody that the event is cancelled, and its ``Recall`` may arrive too late."""
    monkeypatch.setattr(executor_process, "python_command", lambda *words: ["true"])

    async def hold_back() -> None:
        executor = ExecutorProcess(1.0, asyncio.get_running_loop())
        executor.spawn(Start("", {}, [], foreground=False))
        executor.serve([DECLARED], 1)
        started, held = (InFlightEvent(Delivery("q", Message(new_id(), b"1", {}, 0.0), 0, tag)) for tag in (1, 2))
        executor.workload.assign("q", [started, held])
        slot = Slot(executor.workload.scoreboard)
        slot.arm(1)
        assert (executor.workload.hold_back(started), executor.workload.hold_back(held)) == (False, True)
        with pytest.raises(Recalled):
            slot.arm(2)
        executor.workload.take([2])
        slot.arm(2)  # for the next event at this place
        executor.handle_exit(executor.process.wait())

    asyncio.run(hold_back())
