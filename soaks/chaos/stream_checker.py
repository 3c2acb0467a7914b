"""The checker's rules for schedules that are set at run time, and for the output of their events.

The rule ``schedule`` finds their early and repeated runs, and the rule ``process`` a secret that has lost its value.
"""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from itertools import count

from postroom.base.wire.tick_ids import tick_id

from .events import Event, Round
from .history import chunks_of
from .plan import STREAM_INTERVAL, STREAMING_FLOW, STREAMING_JOB

OUTPUTS = {
    STREAMING_JOB: chunks_of("job"),
    STREAMING_FLOW: ["beginning", *chunks_of("first"), "middle", *chunks_of("second"), "end"],
}

Findings = Iterator[tuple[str, list[Event]]]


def time_missed(round: Round) -> Findings:
    """With ``missed="all"``, a schedule runs for every time from its creation up to the latest one that has run."""
    for schedule in round.schedules:
        events = {tick.event for tick in round.ticks if tick.schedule == schedule.name}
        latest = max(events, default="")
        for number in count(int(schedule.since // STREAM_INTERVAL) + 1):
            event = tick_id(schedule.name, datetime.fromtimestamp(number * STREAM_INTERVAL, UTC))
            if event >= latest:
                break
            if event not in events:
                yield f"{event} has never run to its end", []


def output(round: Round) -> Findings:
    """After the end of a job or a flow, its output has each chunk of the runs that count once and in order, and
    no other. No fault is an excuse."""
    for event, schedule in {tick.event: tick.schedule for tick in round.ticks}.items():
        chunks = round.state.outputs.get(event)
        if schedule in OUTPUTS and chunks != OUTPUTS[schedule]:
            yield f"the output of {event} is {chunks}", []


RULES: tuple[Callable[[Round], Findings], ...] = (time_missed, output)
