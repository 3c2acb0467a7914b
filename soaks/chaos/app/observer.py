"""Creates the tables. Then it answers each line of its input with the ``State`` of the database and the broker."""

import sys
import time
from collections import Counter

import msgspec

from postroom import event_status, list_flows, queue_figures
from postroom.base.wire.headers import NAME
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.core.history.store import store_of
from postroom.core.runtime.runtime import broker
from postroom.errors import PostroomError
from soaks.chaos.history import ADA, History, Publish, State, Ticked
from soaks.chaos.plan import SIMULATED, STREAMING_FLOW, STREAMING_JOB, STREAMS
from testbed.apps.record import folder

from . import workers  # noqa: F401 - event_status must know which workers keep results
from .commands import CommandFailedError, dead_letters, search, search_for
from .controls import resume_keys, stored_controls
from .database import database
from .flows import FLOWS
from .queues import PLAN, WORKLOADS

if PLAN.streams:
    from . import streams

UNFINISHED = ("running", "waiting", "sleeping")
ALL_FLOWS = [*FLOWS, STREAMING_FLOW] if PLAN.streams else list(FLOWS)
OTHER_QUEUES = [SCHEDULES, STREAMING_JOB] if PLAN.streams else []
QUEUES_OF_FLOWS = [name + suffix for name in ALL_FLOWS for suffix in ("", ".steps", ".signals")]
SEARCHES = 1 if PLAN.broker == SIMULATED else 5
"""How many dead letters, and how many other events, are searched for in the end."""

history = History(folder())


def main() -> None:
    database.create_tables()
    if PLAN.streams:
        streams.set_schedules()
    database.close()
    print("ready", flush=True)
    for line in sys.stdin:
        print(msgspec.json.encode(look_again_and_again(*line.split())).decode(), flush=True)


def look_again_and_again(request: str = "") -> State:
    """The first attempts may meet connections that a fault has ended, or a broker that is still recovering."""
    deadline = time.monotonic() + 60
    while True:
        try:
            if request == "hasten":
                hasten()
            if request == "resume":
                resume_keys()
            if request == "unschedule":
                streams.delete_schedules()
            for queue in WORKLOADS if request == "read" else ():
                for _, event in broker().peek_delayed(queue, 2):
                    broker().find(queue, event.id)
            return look(results=request == "results")
        except (database.Error, PostroomError, CommandFailedError) as error:
            if time.monotonic() > deadline:
                return State(time.monotonic(), left={f"the state cannot be read: {error!r}": 1})
            database.close()
            time.sleep(1)


def hasten() -> None:
    """Makes the delayed events of flows due, as ``postroom retry`` does."""
    for queue in QUEUES_OF_FLOWS:
        broker().make_due(queue, lambda message: True)


def look(results: bool) -> State:
    state = State(time.monotonic())
    # In the order in which an event passes them, so that none is missed.
    ((left,),) = database.rows("SELECT count(*) FROM postroom_outbox")
    counts = {"in the outbox": left}
    for queue, figures in queue_figures(*WORKLOADS, *QUEUES_OF_FLOWS, *OTHER_QUEUES).items():
        counts |= {f"{what} in {queue}": getattr(figures, what) for what in ("ready", "in_hand", "delayed")}
        state.consumers[queue] = figures.consumers
        state.dead += dead_letters(queue) if figures.dead else []
    if results and PLAN.beat:  # beat publishes its task until the last consumer has stopped
        waiting = broker().peek("celery.early", counts["ready in celery.early"] or 1)
        counts["ready in celery.early"] -= sum(event.headers.get(NAME) == "beat" for event in waiting)
    for queue in ALL_FLOWS:
        counts |= {f"{what} in {queue}": len(list_flows(queue, state=what)) for what in UNFINISHED}
    state.left = {what: count for what, count in counts.items() if count}
    state.committed = {event for (event,) in database.rows("SELECT event FROM app_committed")}
    state.effects = dict(Counter(event for (event,) in database.rows("SELECT event FROM app_effect")))
    kept = {workload.queue for workload in PLAN.workloads if workload.keep_results}
    ended = {*state.effects, *(letter.id for letter in state.dead)}
    for each in history.read():
        if not isinstance(each, Publish):
            continue
        if (results and each.queue in kept and each.event in ended) or (
            each.operations and (results or not state.left)
        ):
            status = event_status(each.queue, each.event)
            state.results[each.event] = (status.state, status.result)
            if PLAN.broker == "rabbitmq":  # There, each status reads the dead letters, which may take minutes in all.
                print(flush=True)
    for each in history.read() if results else []:
        if isinstance(each, Ticked) and each.schedule in STREAMS:
            state.outputs[each.event] = streams.read_output(each)
    if results and FLOWS:
        state.checkpoints = checkpoints()
    if results:
        state.controls = list(stored_controls())
        store, offset = store_of(broker()), time.time() - time.monotonic()
        state.recorded = {}
        for attempt in store.find(queues=list(WORKLOADS), limit=10**7):
            state.recorded.setdefault(attempt.id, []).append(attempt.outcome)
        state.gaps = [(gap.since - offset, gap.until - offset) for gap in store.gaps()]
        orders = [each.event for each in history.read() if isinstance(each, Publish) and each.has_order]
        dead = [letter.id for letter in state.dead if letter.id in orders]
        sample = dead[:SEARCHES] + orders[:: len(orders) // SEARCHES + 1]
        state.found = {event: search(event) for event in sample}
        state.of_ada = search_for(ADA)[0]
    return state


def checkpoints() -> dict[str, list[str]]:
    """Reads the tables of results directly, because no command shows the rows of a flow that has ended."""
    query = "SELECT queue, event, step FROM {} WHERE step NOT IN ('', '!|arguments')"  # The hashes are kept.
    rows = database.rows(query.format("postroom_results"))
    if (table := broker().results) is not None:
        rows += table(query.format("results"), (), False)
    dead = {each.id for queue in FLOWS for each in list_flows(queue, state="dead")}
    found: dict[str, list[str]] = {}
    for queue, event, step in rows:
        if event not in dead and queue not in STREAMS:  # their output is kept
            found.setdefault(event, []).append(step)
    return found


if __name__ == "__main__":
    main()
