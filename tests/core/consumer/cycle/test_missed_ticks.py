"""Ticks do not pile up behind a pause or a worker that hangs."""

import time
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from postroom import Tick
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.tick_ids import tick_id
from testbed.waiting import TIMEOUT
from tests.brokers.conformance.site import new_queue
from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage

APP = "tests.apps.periodic"


def let_times_pass(stage: Stage, times: int = 15) -> None:
    """Waits until the schedule that misses nothing has run so many more times."""
    before = len(stage.ns("all"))
    stage.until(lambda: len(stage.ns("all")) >= before + times)


@pytest.mark.slow
@pytest.mark.parametrize("anywhere", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_a_hang_and_a_pause_leave_no_backlog_and_the_schedule_goes_on(anywhere: Stage) -> None:
    stage, prefix = anywhere, new_queue()
    queue = f"{prefix}-often"
    consumer = stage.consumer("--all", app=APP, PREFIX=prefix)
    stage.until(lambda: stage.ns("often"))

    def stands_still() -> bool:
        before = stage.broker.figures(queue).ready
        let_times_pass(stage)
        return stage.broker.figures(queue).ready == before

    stage.until(stands_still)
    stage.broker.pause(queue)
    stage.until(lambda: "is paused" in stage.log())
    stage.open_gate()
    stage.until(stands_still)
    resumed = time.time()
    stage.broker.resume(queue)
    stage.until(lambda: max(stage.ns("often")) > resumed)
    assert stage.stop(consumer) == 0


def test_only_ticks_that_never_started_and_are_replaced_are_dropped(simulated: SimulatedStage) -> None:
    today = datetime.fromtimestamp(time.time(), UTC).replace(hour=0, minute=0, second=0, microsecond=0)

    def publish(queue: str, due: datetime, id: str = "", headers: dict | None = None) -> str:
        message = Message(id or tick_id(queue, due), msgspec.json.encode(Tick(due)), headers or {}, time.time())
        simulated.broker.publish(queue, [message], 0, TIMEOUT)
        return message.id

    replaced = [publish("p-daily", today - timedelta(days=days)) for days in (3, 2)]
    kept = [
        publish("p-daily", today - timedelta(days=4), headers={h.ATTEMPTS: 1}),
        publish("p-daily", today - timedelta(days=5), id="published-by-hand"),
        publish("p-daily", today - timedelta(days=6, hours=7)),  # of the schedule before a deploy
        publish("p-daily", today + timedelta(days=1)),
    ]
    of_all = publish("p-all", today - timedelta(days=1))
    simulated.consumer("--queue", "p-daily", "--queue", "p-all", app=APP, PREFIX="p")
    simulated.until(
        lambda: (
            set(kept) <= set(simulated.ns("daily")) and of_all in simulated.ns("all") and simulated.empty("p-daily")
        )
    )
    assert set(replaced).isdisjoint(simulated.ns("daily"))
    assert simulated.log().count("until a later time of its schedule was due") == 2
