"""Plays and checks one day after the other."""

import importlib
import signal
import sys
import time
from collections import Counter
from functools import partial

from postroom import queue_json_publish
from postroom.base.settings import DEFAULT_GRACE
from postroom.base.wire.states import EventState
from postroom.brokers.rabbitmq import topology
from soaks.seeds import Seeds
from testbed.result import Result
from testbed.scene import until
from testbed.simulator.kernel import Process, Thread, current
from testbed.simulator.machine import Machine, SimulationError, simulate
from testbed.simulator.rabbitmq.client import use_rabbitmq
from testbed.simulator.rabbitmq.server import Server

from . import checker
from .checker import Consumer, Day, Event
from .plan import PERIOD, Call, Command, Plan, draw

APP = f"{__package__}.app"
SECONDS = 60.0
DRAIN_SECONDS = 6000.0
"""The virtual seconds in which the last jobs must end. Five long reports may run one after the other."""
SHOWN = 3
ROWS = ("memory", "rabbitmq")
DELIVERY_LIMIT = 20
"""The default of RabbitMQ 4, here as a policy for all queues."""


def run(short: bool = False, seed: int | None = None, seconds: float | None = None, row: str | None = None) -> Result:
    """Plays a day for each of the ``Seeds``, on each broker or on the one that ``row`` names."""
    seeds = Seeds(short, seed, seconds, SECONDS)
    counts: Counter[str] = Counter()
    most_deliveries = 0.0
    for drawn in seeds:
        plan = draw(drawn, short)
        for broker in [row] if row else ROWS:
            try:
                day = simulate(partial(play, plan, broker), drawn, 2 * DRAIN_SECONDS)
            except SimulationError as error:
                violations = {"not played": [str(error)]}
            else:
                violations = checker.check(day)
                cut_off = sum(run.outcome == "interrupted" for run in day.runs)
                counts.update(days=1, events=len(day.events), deploys=len(plan.deploys), interrupted=cut_off)
                most_deliveries = max(most_deliveries, checker.deliveries_per_run(day))
            for rule, texts in violations.items():
                seeds.failed.setdefault(drawn, []).append(f"{rule} on {broker}")
                heading = f"FAILED: {rule} on {broker}, with seed {drawn}"
                print(heading, *texts[:SHOWN], sep="\n  ", file=sys.stderr, flush=True)
    result = Result("ordinary-day")
    result.note(first_seed=seeds.first, **counts, failed_seeds=seeds.failed)
    if most_deliveries:
        result.note(most_deliveries_per_run=round(most_deliveries, 2))
    result.at_most("failed_days", len(seeds.failed), 0)
    return result


class Fleet:
    """The consumers that are running."""

    def __init__(self, machine: Machine, day: Day) -> None:
        self._machine = machine
        self._day = day
        self._processes: dict[str, Process] = {}

    def start(self, command: Command) -> None:
        node = f"consumer-{len(self._day.consumers) + 1}"
        self._day.consumers[node] = Consumer(node, command, time.monotonic())
        self._processes[node] = self._machine.start(node, "postroom", *command.words, "--app", APP)

    def stop(self, node: str) -> None:
        consumer = self._day.consumers[node]
        consumer.stopped = time.monotonic()
        process = self._processes.pop(node)
        process.signal(signal.SIGTERM)
        status = process.wait(DEFAULT_GRACE + 5)  # as long as generated files allow
        assert status == 0, f"{node} had the status {status} after SIGTERM"

    def deploy(self, times: list[float]) -> None:
        for at in times:
            time.sleep(max(0.0, at - time.monotonic()))
            for node in list(self._processes):
                self.start(self._day.consumers[node].command)
                time.sleep(3)
                self.stop(node)

    def stop_all(self) -> None:
        for node in list(self._processes):
            self.stop(node)


def play(plan: Plan, broker: str, machine: Machine) -> Day:
    rabbitmq = None
    if broker == "rabbitmq":
        rabbitmq = use_rabbitmq(machine)
        rabbitmq.delivery_limit = DELIVERY_LIMIT
    queues = sorted({call.queue for call in plan.calls})
    app = importlib.import_module(APP)
    day, began = Day(runs=app.RUNS), time.monotonic()
    fleet = Fleet(machine, day)
    for command in plan.commands:
        fleet.start(command)
    deploying = Thread(current().process, partial(fleet.deploy, [began + at for at in plan.deploys]))

    def enqueue(call: Call) -> str:
        if call.queue == "export":
            priority = call.tenant % 2 if rabbitmq else call.tenant % 5 - 2  # RabbitMQ has only two
            return app.export.with_options(priority=priority).enqueue(call.tenant, call.seconds)
        if call.queue == "serial":
            return queue_json_publish(app.SERIAL, call.seconds)
        return app.hang.enqueue() if call.queue == "hang" else getattr(app, call.queue).enqueue(call.seconds)

    for call in plan.calls:
        time.sleep(max(0.0, began + call.at - time.monotonic()))
        day.events[enqueue(call)] = Event(call.queue, time.monotonic())

    def is_drained() -> bool:
        for queue in (*queues, "tick", "sweep"):
            day.dead |= dict.fromkeys(_dead_letters(machine, rabbitmq, queue), queue)
        return deploying.has_ended and not any(checker.finished(day))

    until(is_drained, DRAIN_SECONDS, pause=10.0)
    day.ended = time.monotonic()
    offset = time.time() - time.monotonic()
    for due in range(round(began + offset + PERIOD), int(day.ended + offset), int(PERIOD)):
        day.events[f"tick {due}"] = Event("tick", due - offset, due - offset + PERIOD)
    fleet.stop_all()
    day.suspicions = [line for line in machine.kernel.lines if "is suspected of" in line]
    if rabbitmq is not None:
        day.deliveries = {queue: _count_deliveries(rabbitmq, queue) for queue in queues}
    return day


def _dead_letters(machine: Machine, rabbitmq: Server | None, queue: str) -> list[str]:
    """Returns their ids. On RabbitMQ it looks into the server, because each read would count as a return."""
    if rabbitmq is not None:
        return [letter.id for letter in rabbitmq.queue(topology.dead(queue)).ready]
    ids: list[str] = []
    machine.broker.browse(queue, EventState.DEAD, lambda letter: ids.append(letter.message.id))
    return ids


def _count_deliveries(rabbitmq: Server, queue: str) -> int:
    """Includes the deliveries of urgent events, which have a queue of their own."""
    return sum(rabbitmq.deliveries(name).total() for name in rabbitmq.queues if topology.queue_of(name) == queue)
