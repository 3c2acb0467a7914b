"""Plays a history: it schedules the attempts, moves the clock, injects the faults, and acts as the operator."""

import itertools
import json
import logging
import math
import random
import signal
import time
from collections import Counter, deque
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

from postroom import cancel_event, event_status, notify_flow, queue_json_publish
from postroom.base.wire import headers as h
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.errors import BrokerError, NotPublished, PublishUnknown
from postroom.extensions.flows import waits
from postroom.extensions.flows.record import TOMBSTONE
from postroom.extensions.results import results as results_module
from testbed.simulator import system
from testbed.simulator.kernel import Process, Waiters, current, exit_process
from testbed.simulator.machine import simulate
from tests.cleaning import delete_expired_results

from .application import FLOWS, JOBS, declare
from .delivering import Network, Offer, WatchedConsumer, WatchedSession
from .histories import Cancel, Crash, Deploy, Late, LostAnswer, Notify, Outage, Pause, Requeue, Stop, Twice
from .interpreter import Interpreter
from .journal import Actor, Flow, Journal
from .programs import HOUR

IDLE_TICKS = 8
"""The number of ticks that pass while the clock jumps to the next delayed event."""
MAX_DELIVERIES = 2000
MAX_ROUNDS = 200
DAY = 24 * HOUR
CASES_PER_MACHINE = 50
"""Starting a machine takes about as long as playing a history."""

FAULTS = (Crash, LostAnswer, Outage, Twice)

_numbers = itertools.count()
"""Each history has a flow of another id, because a process caches what it knows about flows."""


@dataclass
class Played:
    """The number of ticks of a history, and the positions of the steps that have run."""

    ticks: int
    steps: list[str]


@dataclass(eq=False)
class Task:
    """The consumer of an ``offer``, or a call of the operator. ``stopped`` is its process that waits for its turn."""

    actor: Actor
    offer: Offer | None
    process: Process | None = None
    stopped: Process | None = None
    consumer: WatchedConsumer | None = None


def play(program, history):
    """Runs the program through the history, and then to its end. Raises AssertionError, with a log of what has
    happened, if a promise is broken."""
    return play_all([(program, history)])[0]


def play_all(cases):
    """Plays each pair of a program and a history."""
    batches = [cases[start : start + CASES_PER_MACHINE] for start in range(0, len(cases), CASES_PER_MACHINE)]
    return [each for batch in batches for each in simulate(partial(_play_on, batch), seconds=math.inf)]


def _play_on(cases, machine):
    kernel, clock = machine.kernel, time.time

    def now():
        kernel.now += 0.00001  # No two moments are equal.
        return clock()

    system.replace({time: {"time": now}})
    logging.disable(logging.CRITICAL)
    declare()
    return [_play_one(machine, *case) for case in cases]


def _play_one(machine, program, history):
    # A case must take the same course whichever cases the machine has played before.
    machine.broker.reset()
    machine.kernel.chance.seed(history.seed)
    random.seed(history.seed)
    waits._stored.clear()
    world = World(machine, program, history)
    try:
        with world.connected():
            world.run()
    except AssertionError as error:
        error.add_note("\n".join([repr(program), repr(history), *world.journal.lines[-300:]]))
        raise
    return Played(world.all_ticks, [where for where, its in world.journal.executions.items() if its])


class World:
    """It runs in the machine's first process, and lets one task run at a time."""

    def __init__(self, machine, program, history):
        self.kernel = machine.kernel
        self.broker = machine.broker
        self.table = self.broker.results
        self.history = history
        self.journal = Journal.current = Journal(self.tick)
        self.journal.flows["f"] = self.root = Flow(program, FLOWS[program.is_async])
        self.network = Network(self.broker)
        self.dice = random.Random(history.seed)
        self.switching = self.dice.choice([0.0, 0.1, 0.3, 0.6]) if history.seed else 0.0
        """The probability that an attempt is suspended before one of its statements."""
        self.incidents = deque(history.incidents)
        self.ticks = 0
        self.all_ticks = 0
        self.tasks = []
        """The tasks that have not ended."""
        self.task = None
        self.turn_over = Waiters()
        self.started = 0
        self.deployed = False
        self.deploy_after = None
        self.late = None
        self.notified = 0

    @contextmanager
    def connected(self):
        """Puts the world between Postroom and the broker."""
        with ExitStack() as stack:
            replacements = {
                "results": self.statement,
                "publish": self.publish,
                "cancel": partial(self.write, partial(_error, BrokerError), self.broker.cancel),
                "discard_items": partial(self.write, partial(_error, BrokerError), self.broker.discard_items),
                "session": lambda loop, listener, _: WatchedSession(self.broker, loop, listener),
                "shows_events": not self.history.blind,
                "deletes_events": not self.history.blind,
            }
            for name, replacement in replacements.items():
                stack.enter_context(patch.object(self.broker, name, replacement))
            yield

    def run(self):
        self.root.id = queue_json_publish(self.root.queue, "f/0", event_id=f"f-{next(_numbers)}")
        self.settle()
        while self.incidents:
            self.check()
            if isinstance(incident := self.incidents.popleft(), (*FAULTS, Stop)):
                continue  # Nothing runs that it could happen to.
            self.ticks = 0
            self.happen(incident)
            self.settle()
        self.finish()

    def finish(self):
        """Gives the flows all that they wait for, and checks that they end and leave nothing behind."""
        requeued = Counter()
        # An item can fail again while its parent is dying or being requeued, which takes a second requeue.
        tries = 2 if self.journal.faults or self.history.seed else 1
        for _ in range(MAX_ROUNDS):
            checked = self.check()
            dead = [name for name in reversed(checked.repairable) if self.journal.flows[name].id in checked.letters]
            if checked.awaited:
                name, notification = checked.awaited[0]
                self.notify(self.journal.flows[name], Notify(name=notification))
            elif dead:
                name = dead[0 if self.history.seed % 2 else -1]  # a parent or a child first
                progress = name, len(self.journal.checkpointed), len(self.journal.outcomes), self.notified
                assert requeued[progress] < tries, f"{name} is requeued after the repair, but gets no further"
                requeued[progress] += 1
                self.requeue(self.journal.flows[name].id, repair=True)
            elif again := [each for each in checked.letters if each not in requeued]:
                requeued[again[0]] += 1  # This must not repeat anything.
                self.requeue(again[0], repair=True)
            else:
                break
            self.settle()
        else:
            raise AssertionError("the flows never end")
        self.check_table(checked.letters)

    def check(self):
        self.collect_results()
        buried = [name for name in self.broker.queues() if "." in name and self.broker.queue(name).dead]
        # A step whose last attempt is a crash fails its flow, and also leaves a dead letter.
        crashed_steps = {name for name in buried if name.endswith(".steps") and self._died_in_crashes(name)}
        assert crashed_steps == set(buried), f"an event of Postroom's own is a dead letter: {buried}"
        interpreter = Interpreter(self.journal, {each.id: h.text(each.headers, h.REASON) for each in self.letters()})
        interpreter.check()
        return interpreter

    def _died_in_crashes(self, queue):
        return all("killed" in h.text(letter.headers, h.REASON) for letter in self.broker.queue(queue).dead)

    def check_table(self, letters):
        rows = self.table("SELECT event, step, item, body FROM results WHERE step <> ''", (), False)
        known = {event for (event,) in self.table("SELECT event FROM results WHERE step = ''", (), False)}
        cancelled = {each.id for each in self.journal.flows.values() if each.cancelled or each.perhaps_cancelled}
        # A notification stays until it expires if its flow is unknown, or ends while it is being stored.
        left = [
            (event, step, item)
            for event, step, item, body in rows
            if event not in letters and not (body.startswith(b'"note ') and (self.history.seed or event not in known))
            if not (step == TOMBSTONE and event in cancelled)
        ]
        assert not left, f"rows of ended flows are left: {left}"
        flows = self.journal.flows.values()
        is_plain = not (self.journal.faults or self.journal.requeues) and all(each.done for each in flows)
        self.advance((8 if is_plain and not rows else 401) * DAY)
        left = self.table("SELECT event, step, item FROM results", (), False)
        assert not left, f"rows do not expire: {left}"

    # Scheduling

    def settle(self):
        """Runs until no event is left."""
        while True:
            assert not self.journal.violations, self.journal.violations[0]
            assert self.started < MAX_DELIVERIES, "the events never end"
            if (incident := self.due()) is not None and not isinstance(incident, (*FAULTS, Stop)):
                self.happen(self.take_incident())
            elif choices := [*self.tasks, *self.network.offers()]:
                chosen = self.dice.choice(choices) if self.history.seed else choices[0]
                self.resume(chosen) if isinstance(chosen, Task) else self.deliver(chosen)
            elif (due := self.network.next_due()) is None:
                return
            else:
                self.ticks += IDLE_TICKS
                if self.due() is None or isinstance(self.due(), (*FAULTS, Stop)):
                    self.advance(due - self.broker.clock())

    def deliver(self, offer):
        message = offer.message
        if self.late is not None:
            seconds, self.late = self.tolerable(self.late.seconds, [offer]), None
            self.journal.note(f"{offer.queue} {message.id} is {seconds} s late")
            self.network.hold_up(offer, seconds)
            return
        task = self.start(self.consume, offer)
        runner = h.text(message.headers, h.RUNNER)
        self.journal.note(f"{task.actor.name} takes {offer.queue} {message.id} {message.body!r:.100} {runner}")
        copies = [each for each in self.tasks if each.offer and each.offer.identity == offer.identity]
        if len(copies) > 1 and self.journal.faults:  # Without a fault, there is no excuse for a copy.
            for each in copies:
                each.actor.doubled = True
        self.resume(task)

    def start(self, act, offer=None):
        """Returns a new task, which must be resumed at once."""
        self.started += 1
        self.deployed |= self.deploy_after is not None and self.journal.steps_started > self.deploy_after
        task = Task(Actor(f"#{self.started}", time.time(), deployed=self.deployed), offer)
        task.process = Process(self.kernel, task.actor.name, act, None, current().process.environment)
        task.process.on_exit.append(self.turn_over.wake)
        self.tasks.append(task)
        return task

    def resume(self, task):
        """Lets a task run until it is suspended or has ended."""
        self.task, self.journal.actor = task, task.actor
        if task.stopped is not None:
            task.stopped.signal(signal.SIGCONT)
            task.stopped = None
        in_time = current().wait(lambda: task.stopped or task.process.status is not None, self.turn_over, HOUR)
        assert in_time, f"{task.actor.name} hangs"
        self.task = self.journal.actor = None
        if task.process.status is not None:
            self.tasks.remove(task)

    def advance(self, seconds):
        """Moves the clock, and deletes what has expired, as a worker's housekeeping would."""
        self.collect_results()
        self.kernel.now += max(0.0, seconds)  # Every other process is stopped.
        delete_expired_results(results_module.results(self.root.queue).table)

    def tolerable(self, seconds, offers):
        """Limits a delay to two hours if it concerns the event that starts the flow. Its id is deduplicated only for
        as long as the result is kept, so a later copy would rightly start another flow."""
        starts = any(each.message.id == self.root.id and h.RUNNER not in each.message.headers for each in offers)
        return min(seconds, 2 * HOUR) if starts else seconds

    def collect_results(self):
        for flow in self.journal.flows.values():
            if (
                flow.id is not None
                and not flow.done
                and (status := event_status(flow.queue, flow.id)).state == "done"
            ):
                flow.done, flow.result = True, status.result

    # In a task

    def consume(self):
        self.task.consumer = WatchedConsumer(self, self.task.offer)
        self.task.consumer.run()

    def suspend(self):
        """Stops the calling process until the world resumes its task."""
        self.task.stopped = current().process
        self.task.stopped.signal(signal.SIGSTOP)
        self.turn_over.wake()
        current().sleep(0.0)

    def statement(self, statement, values, changes):
        if not changes:
            if self.task is not None:
                self.yield_turn()
                if self.task.actor.offline:
                    raise _error(BrokerError, permanent=True)
            return self.table(statement, values, changes)

        def change():
            if changed := self.table(statement, values, changes):
                self.journal.written(values)
            self.journal.note(f"  {changed} × {statement.split()[0]} {_shown(values)}")  # noqa: RUF001
            return changed

        return self.write(partial(_error, BrokerError), change)

    def publish(self, queue, messages, delay, timeout):
        def error(permanent=False):
            kind = NotPublished if permanent else PublishUnknown
            return _error(kind, [each.id for each in messages], permanent=permanent)

        def send():
            self.broker.put(queue, messages, delay)
            self.journal.note(f"  publishes to {queue}, in {delay:.0f} s: {[each.id for each in messages]}")

        self.write(error, send)

    def write(self, error, act, *args, **kwargs):
        """Calls ``act``, which changes something in the broker. ``error`` returns the exception for a fault."""
        if self.task is None:
            return act(*args, **kwargs)
        self.tick()
        if self.task.actor.offline:
            raise error(permanent=True)
        result = act(*args, **kwargs)
        if isinstance(self.due(), LostAnswer):
            self.take_incident()
            raise error()
        self.tick()
        return result

    def tick(self):
        """Lets the incident that is due happen to the current task, or lets other tasks run."""
        task = self.task
        match self.due():
            case Crash() as crash:
                task.actor.killed = True
                self.journal.crashes += 1
                self.take_incident()
                if not crash.executor:
                    task.process.signal(signal.SIGKILL)
                exit_process(-signal.SIGKILL)
            case Outage():
                task.actor.offline = task.actor.was_offline = True
                self.take_incident()
            case Twice(seconds=seconds) if task.offer is not None:
                self.network.duplicate(task.offer, self.tolerable(seconds, [task.offer]))
                self.take_incident()
                self.suspend()
            case Stop():
                task.actor.stopping = True
                if task.consumer is not None:
                    task.consumer.stop_worker()
                self.take_incident()
        self.yield_turn()
        self.ticks += 1
        self.all_ticks += 1

    def yield_turn(self):
        operator_is_due = self.due() is not None and not isinstance(self.due(), (*FAULTS, Stop))
        if operator_is_due or self.journal.violations or self.dice.random() < self.switching:
            self.suspend()

    # Incidents

    def due(self):
        return self.incidents[0] if self.incidents and self.incidents[0].after <= self.ticks else None

    def take_incident(self):
        incident, self.ticks = self.incidents.popleft(), 0
        self.journal.faults += isinstance(incident, FAULTS)
        self.journal.note(repr(incident))
        return incident

    def happen(self, incident):
        flows = [each for each in self.journal.flows.values() if each.id is not None]
        match incident:
            case Notify():
                self.notify(flows[incident.flow % len(flows)], incident)
            case Cancel():
                self.cancel(flows[incident.flow % len(flows)])
            case Requeue() if letters := self.letters():
                letter = letters[incident.letter % len(letters)]
                if self.journal.faults or not self.is_queued_again(letter):
                    self.requeue(letter.id, incident.repair)
            case Deploy(between_attempts=True) if self.deploy_after is None:
                self.deploy_after = self.journal.steps_started
            case Deploy():
                self.deployed = True
            case Late():
                self.late = incident
            case Pause():
                self.pause(incident.seconds)

    def pause(self, seconds):
        limit = self.tolerable(seconds, self.network.waiting())
        self.advance(min(limit, 2 * HOUR) if self.tasks else limit)  # No process is frozen for weeks.

    def notify(self, flow, incident):
        deadlines = [at for where, at in self.journal.deadlines.items() if where not in self.journal.outcomes]
        if incident.deadline is not None and deadlines:
            self.pause(min(deadlines) + incident.deadline - time.time())
        self.notified += 1
        value = f"note {self.notified}"
        self.journal.note(f"notifies {flow.id} of {incident.name}: {value}")
        options = {} if incident.event_id is None else {"event_id": incident.event_id}
        notify_flow(flow.queue, flow.id, incident.name, value, **options)
        if incident.event_id is None or (incident.name, incident.event_id) not in flow.event_ids:
            flow.notifications[incident.name].append((value, time.time()))
        flow.event_ids.add((incident.name, incident.event_id))

    def cancel(self, flow):
        """Cancels a flow from a process of its own. The operator tries again if that fails."""

        def try_again():
            if task.process.status != 0:
                flow.perhaps_cancelled = True
                self.incidents.appendleft(Cancel(flow=[*known()].index(flow)))

        def act():
            try:
                answer = cancel_event(flow.queue, flow.id)
            except BrokerError:
                exit_process(1)
            self.journal.note(f"cancel_event({flow.id}) returns {answer}")
            flow.perhaps_cancelled |= answer is None
            if answer and flow.cancelled is None:
                flow.cancelled = time.time()
            if must_succeed and self.started == started:
                self.journal.require(answer, f"{flow.id} waits, but cannot be cancelled")

        def known():
            return (each for each in self.journal.flows.values() if each.id is not None)

        first = flow.cancelled is None and not flow.perhaps_cancelled and not flow.compensates and flow is self.root
        must_succeed = first and not self.tasks and event_status(flow.queue, flow.id).state == "waiting"
        task, started = self.start(act), self.started
        task.process.on_exit.append(try_again)
        self.resume(task)

    def letters(self):
        return [letter for name in self.broker.queues() for letter in self.broker.queue(name).dead]

    def is_queued_again(self, letter):
        """Returns whether a requeued flow has published the item of this dead letter again. A requeue of the letter
        would rightly run it once more, but without a fault the journal expects a requeue between any two runs."""
        return any((each.queue, each.message.id) == (JOBS, letter.id) for each in self.network.waiting())

    def requeue(self, event_id, repair):
        self.journal.note(f"requeues {event_id}")
        self.journal.repaired |= repair
        self.journal.requeues.append(event_id)
        jobs = self.broker.queue(JOBS).dead
        self.journal.requeued_jobs.update(json.loads(each.body) for each in jobs if each.id == event_id)
        for name in self.broker.queues():
            self.broker.sweep_dead(
                name, lambda each: SweepAction.REQUEUE if each.id == event_id else SweepAction.KEEP
            )


def _error(kind, *arguments, permanent=False):
    """Returns the exception for a fault. A permanent one saves a minute of simulated retries."""
    error = kind("the broker does not answer", *arguments)
    error.permanent = permanent
    return error


def _shown(values):
    return " ".join(f"{value!s:.70}" for value in values if not isinstance(value, float))
