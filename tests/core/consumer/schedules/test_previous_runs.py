"""Schedules that are due together ask for their previous runs together."""

import asyncio
from unittest.mock import patch

from postroom.base.wire.message import Message
from postroom.brokers.memory import MemoryBroker
from postroom.core.consumer.schedules.previous_runs import PreviousRunLookups


def test_one_request_gives_each_schedule_its_own_answer() -> None:
    broker = MemoryBroker("memory://previous-runs")
    broker.declare("idle")
    broker.publish("busy", [Message("run", b"{}", {}, 0.0)], 0, 1)

    async def look_up_both() -> list[tuple[int, set[str]]]:
        runs = PreviousRunLookups(broker, asyncio.Semaphore(4))
        answers = await asyncio.gather(*(runs.look_up(queue, "run", lambda _: True) for queue in ("idle", "busy")))
        return [(figures.ready, set(unfinished.ids)) for figures, unfinished in answers]

    with patch.object(broker, "all_unfinished", wraps=broker.all_unfinished) as request:
        assert asyncio.run(look_up_both()) == [(0, set()), (1, {"run"})]
    assert request.call_count == 1
