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
from postroom.extensions.flows import lingering, waits
from postroom.extensions.flows.messages import FlowCancellation, message_for
from postroom.extensions.flows.record import TOMBSTONE
from postroom.extensions.results import results as results_module
from postroom.extensions.results.argument_hashes import ARGUMENTS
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
LINGERING = {"MIN_ROWS": 0, "PATIENCE_PER_ROW": 0.5, "MIN_POLL_INTERVAL": 0.02}
"""Settings with which every flow lingers for a few dozen statements, between which its items can run."""

FAULTS = (Crash, LostAnswer, Outage, Twice)
TASK_INCIDENTS = (*FAULTS, Stop)
"""The incidents that can only happen to a running task."""

_flow_numbers = itertools.count()
"""Each history gets a new flow id, because a process caches what it knows about flows."""


@dataclass
class PlayResult:
    """The number of ticks of a history, the positions of the steps that have run, and the number of its tasks."""

    ticks: int
    steps: list[str]
    deliveries: int


@dataclass(eq=False)
class Task:
    """A simulated process that consumes an ``offer`` or makes an operator's call.

    While the task is suspended, ``stopped_process`` is the process to resume: the consumer or its executor.
    """

    actor: Actor
    offer: Offer | None
    process: Process | None = None
    stopped_process: Process | None = None
    consumer: WatchedConsumer | None = None


def play(program, history):
    """Runs the program through the history, and then to its end. Raises AssertionError, with a log of what has
    happened, if a promise is broken."""
    return play_all([(program, history)])[0]


def play_all(cases, world_class=None):
    """Plays each pair of a program and a history, and returns a ``PlayResult`` for each."""
    batches = [cases[start : start + CASES_PER_MACHINE] for start in range(0, len(cases), CASES_PER_MACHINE)]
    play_batch = partial(_play_batch, world_class or World)
    return [result for batch in batches for result in simulate(partial(play_batch, batch), seconds=math.inf)]


def _play_batch(world_class, cases, machine):
    kernel, clock = machine.kernel, time.time

    def now():
        kernel.now += 0.00001  # No two moments are equal.
        return clock()

    system.replace({time: {"time": now}})
    logging.disable(logging.CRITICAL)
    declare()
    return [_play_one(world_class, machine, *case) for case in cases]


def _play_one(world_class, machine, program, history):
    # A case must take the same course whichever cases the machine has played before.
    machine.broker.reset()
    machine.kernel.chance.seed(history.seed)
    random.seed(history.seed)
    waits._stored.clear()
    world = world_class(machine, program, history)
    try:
        with world.patch_broker():
            world.run()
    except AssertionError as error:
        error.add_note("\n".join([repr(program), repr(history), *world.journal.lines[-300:]]))
        raise
    steps = [position for position, executions in world.journal.executions.items() if executions]
    return PlayResult(world.all_ticks, steps, world.task_count)


class World:
    """Plays one history. It runs in the machine's first process, and lets one task run at a time."""

    def __init__(self, machine, program, history):
        self.kernel = machine.kernel
        self.broker = machine.broker
        self.table = self.broker.results
        self.history = history
        self.journal = Journal.current = Journal(self.tick)
        self.journal.flows["f"] = self.root = Flow(program, FLOWS[program.is_async])
        self.network = Network(self.broker)
        self.random = random.Random(history.seed)
        self.switch_probability = self.random.choice([0.0, 0.1, 0.3, 0.6]) if history.seed else 0.0
        """The probability that an attempt is suspended before one of its statements."""
        self.incidents = deque(history.incidents)
        self.ticks = 0
        self.all_ticks = 0
        self.tasks = []
        """The tasks that have not ended."""
        self.task = None
        self.turn_over = Waiters()
        self.task_count = 0
        self.deployed = False
        self.deploy_after = None
        self.pending_delay = None
        self.notification_count = 0

    @contextmanager
    def patch_broker(self):
        """Patches the broker, so that the world can record Postroom's calls and inject faults into them."""
        with ExitStack() as stack:
            replacements = {
                "results": self.run_statement,
                "publish": self.publish,
                "cancel": partial(self.write, partial(_make_error, BrokerError), self.broker.cancel),
                "cancel_delayed": partial(self.write, partial(_make_error, BrokerError), self.broker.cancel_delayed),
                "discard_items": partial(self.write, partial(_make_error, BrokerError), self.broker.discard_items),
                "session": lambda loop, listener, _: WatchedSession(self.broker, loop, listener),
                "shows_events": not self.history.blind,
                "deletes_events": not self.history.blind,
            }
            for name, replacement in replacements.items():
                stack.enter_context(patch.object(self.broker, name, replacement))
            if self.history.lingers:
                stack.enter_context(patch.multiple(lingering, **LINGERING))
            yield

    def run(self):
        self.root.id = queue_json_publish(self.root.queue, "f/0", event_id=f"f-{next(_flow_numbers)}")
        self.settle()
        while self.incidents:
            self.check()
            if isinstance(incident := self.incidents.popleft(), TASK_INCIDENTS):
                continue  # Nothing runs that it could happen to.
            self.ticks = 0
            self.apply_incident(incident)
            self.settle()
        self.finish()

    def finish(self):
        """Notifies and requeues the flows until they end, and checks that they leave no rows behind."""
        requeue_counts = Counter()
        # An item can fail again while its parent is dying or being requeued, which takes a second requeue.
        max_requeues = 2 if self.journal.faults or self.history.seed else 1
        for _ in range(MAX_ROUNDS):
            interpreter = self.check()
            dead_flows = [
                name
                for name in reversed(interpreter.repairable)
                if self.journal.flows[name].id in interpreter.letters
            ]
            if interpreter.awaited:
                name, notification = interpreter.awaited[0]
                self.notify(self.journal.flows[name], Notify(name=notification))
            elif dead_flows:
                name = dead_flows[0 if self.history.seed % 2 else -1]  # a parent or a child first
                progress = (
                    name,
                    len(self.journal.checkpoint_times),
                    len(self.journal.outcomes),
                    self.notification_count,
                )
                assert requeue_counts[progress] < max_requeues, (
                    f"{name} is requeued after the repair, but gets no further"
                )
                requeue_counts[progress] += 1
                self.requeue(self.journal.flows[name].id, repair=True)
            elif remaining_ids := [event_id for event_id in interpreter.letters if event_id not in requeue_counts]:
                requeue_counts[remaining_ids[0]] += 1  # This must not repeat anything.
                self.requeue(remaining_ids[0], repair=True)
            else:
                break
            self.settle()
        else:
            raise AssertionError("the flows never end")
        self.check_table(interpreter.letters)

    def check(self):
        """Compares the journal with the program, and returns the interpreter that has done so."""
        self.collect_results()
        queues_with_dead_letters = [
            name for name in self.broker.queues() if "." in name and self.broker.queue(name).dead
        ]
        # A step whose last attempt is a crash fails its flow, and also leaves a dead letter.
        crashed_steps = {
            name for name in queues_with_dead_letters if name.endswith(".steps") and self._died_in_crashes(name)
        }
        assert crashed_steps == set(queues_with_dead_letters), (
            f"an event of Postroom's own is a dead letter: {queues_with_dead_letters}"
        )
        interpreter = Interpreter(
            self.journal, {letter.id: h.text(letter.headers, h.REASON) for letter in self.dead_letters()}
        )
        interpreter.check()
        return interpreter

    def _died_in_crashes(self, queue):
        return all("killed" in h.text(letter.headers, h.REASON) for letter in self.broker.queue(queue).dead)

    def check_table(self, letters):
        """Checks that ended flows have deleted the rows of their steps, and that all other rows expire."""
        statement = "SELECT event, step, item, body FROM results WHERE step NOT IN ('', %s)"
        rows = self.table(statement, (ARGUMENTS,), changes=False)
        known_ids = {event for (event,) in self.table("SELECT event FROM results WHERE step = ''", (), changes=False)}
        cancelled_ids = {
            flow.id for flow in self.journal.flows.values() if flow.cancelled_at or flow.perhaps_cancelled
        }
        # A notification stays until it expires if its flow is unknown, or ends while it is being stored.
        leftover_rows = [
            (event, step, item)
            for event, step, item, body in rows
            if event not in letters
            and not (body.startswith(b'"note ') and (self.history.seed or event not in known_ids))
            if not (step == TOMBSTONE and event in cancelled_ids)
        ]
        assert not leftover_rows, f"rows of ended flows are left: {leftover_rows}"
        flows = self.journal.flows.values()
        is_plain = not (self.journal.faults or self.journal.requeues) and all(flow.done for flow in flows)
        self.advance((8 if is_plain and not rows else 401) * DAY)
        leftover_rows = self.table("SELECT event, step, item FROM results", (), changes=False)
        assert not leftover_rows, f"rows do not expire: {leftover_rows}"

    # Scheduling

    def settle(self):
        """Runs until no event is left."""
        while True:
            assert not self.journal.violations, self.journal.violations[0]
            assert self.task_count < MAX_DELIVERIES, "the events never end"
            if self.is_operator_due():
                self.apply_incident(self.take_incident())
            elif choices := [*self.tasks, *self.network.offers()]:
                choice = self.random.choice(choices) if self.history.seed else choices[0]
                if isinstance(choice, Task):
                    self.resume(choice)
                else:
                    self.deliver(choice)
            elif (due_at := self.network.next_due()) is None:
                return
            else:
                self.ticks += IDLE_TICKS
                if not self.is_operator_due():
                    self.advance(due_at - self.broker.clock())

    def deliver(self, offer):
        """Starts a consumer for the offered event, unless a ``Late`` incident delays the event."""
        message = offer.message
        if self.pending_delay is not None:
            seconds, self.pending_delay = self.limit_delay(self.pending_delay.seconds, [offer]), None
            self.journal.log(f"{offer.queue} {message.id} is {seconds} s late")
            self.network.delay(offer, seconds)
            return
        task = self.start(self.consume, offer)
        runner = h.text(message.headers, h.RUNNER)
        self.journal.log(f"{task.actor.name} takes {offer.queue} {message.id} {message.body!r:.100} {runner}")
        copies = [
            other_task
            for other_task in self.tasks
            if other_task.offer and other_task.offer.identity == offer.identity
        ]
        if len(copies) > 1 and self.journal.faults:  # Without a fault, there is no excuse for a copy.
            for other_task in copies:
                other_task.actor.has_duplicate = True
        self.resume(task)

    def start(self, target, offer=None):
        """Returns a new task, which must be resumed at once."""
        self.task_count += 1
        self.deployed |= self.deploy_after is not None and self.journal.steps_started > self.deploy_after
        task = Task(Actor(f"#{self.task_count}", time.time(), deployed=self.deployed), offer)
        task.process = Process(self.kernel, task.actor.name, target, None, current().process.environment)
        task.process.on_exit.append(self.turn_over.wake)
        self.tasks.append(task)
        return task

    def resume(self, task):
        """Lets a task run until it is suspended or has ended."""
        self.task, self.journal.actor = task, task.actor
        if task.stopped_process is not None:
            task.stopped_process.signal(signal.SIGCONT)
            task.stopped_process = None
        in_time = current().wait(
            lambda: task.stopped_process or task.process.status is not None, self.turn_over, HOUR
        )
        assert in_time, f"{task.actor.name} hangs"
        self.task = self.journal.actor = None
        if task.process.status is not None:
            self.tasks.remove(task)

    def advance(self, seconds):
        """Moves the clock, and deletes what has expired, as a worker's housekeeping would."""
        self.collect_results()
        self.kernel.now += max(0.0, seconds)  # Every other process is stopped.
        delete_expired_results(results_module.results(self.root.queue).table)

    def limit_delay(self, seconds, offers):
        """Limits a delay to two hours if it concerns the event that starts the flow. Its id is deduplicated only for
        as long as the result is kept, so a later copy would rightly start another flow."""
        starts_flow = any(
            offer.message.id == self.root.id and h.RUNNER not in offer.message.headers for offer in offers
        )
        return min(seconds, 2 * HOUR) if starts_flow else seconds

    def collect_results(self):
        for flow in self.journal.flows.values():
            if flow.id is None or flow.done:
                continue
            status = event_status(flow.queue, flow.id)
            if status.state == "done":
                flow.done, flow.result = True, status.result

    # In a task

    def consume(self):
        self.task.consumer = WatchedConsumer(self, self.task.offer)
        self.task.consumer.run()

    def suspend(self):
        """Stops the calling process until the world resumes its task."""
        self.task.stopped_process = current().process
        self.task.stopped_process.signal(signal.SIGSTOP)
        self.turn_over.wake()
        current().sleep(0.0)

    def run_statement(self, statement, values, changes):
        """Runs a statement on the results table. Faults and task switches may happen around it."""
        if not changes:
            if self.task is not None:
                self.yield_turn()
                if self.task.actor.offline:
                    raise _make_error(BrokerError, permanent=True)
            return self.table(statement, values, changes)

        def change():
            if row_count := self.table(statement, values, changes):
                self.journal.record_write(values)
            self.journal.log(f"  {row_count} × {statement.split()[0]} {_format_values(values)}")  # noqa: RUF001
            return row_count

        return self.write(partial(_make_error, BrokerError), change)

    def publish(self, queue, messages, delay, timeout):
        def make_error(permanent=False):
            error_class = NotPublished if permanent else PublishUnknown
            return _make_error(error_class, [message.id for message in messages], permanent=permanent)

        def send():
            self.broker.put(queue, messages, delay)
            self.journal.log(f"  publishes to {queue}, in {delay:.0f} s: {[message.id for message in messages]}")

        self.write(make_error, send)

    def write(self, make_error, operation, *args, **kwargs):
        """Calls ``operation``, which changes the broker's data. ``make_error`` returns the exception for a fault."""
        if self.task is None:
            return operation(*args, **kwargs)
        self.tick()
        if self.task.actor.offline:
            raise make_error(permanent=True)
        result = operation(*args, **kwargs)
        if isinstance(self.due_incident(), LostAnswer):
            self.take_incident()
            raise make_error()
        self.tick()
        return result

    def tick(self):
        """Lets the incident that is due happen to the current task, or lets other tasks run."""
        task = self.task
        match self.due_incident():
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
                self.network.duplicate(task.offer, self.limit_delay(seconds, [task.offer]))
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
        """Suspends the current task if the world has work to do, and otherwise at random."""
        if self.is_operator_due() or self.journal.violations or self.random.random() < self.switch_probability:
            self.suspend()

    # Incidents

    def due_incident(self):
        return self.incidents[0] if self.incidents and self.incidents[0].after <= self.ticks else None

    def is_operator_due(self):
        """Returns whether an incident is due that needs no running task, such as a requeue or a deploy."""
        incident = self.due_incident()
        return incident is not None and not isinstance(incident, TASK_INCIDENTS)

    def take_incident(self):
        incident, self.ticks = self.incidents.popleft(), 0
        self.journal.faults += isinstance(incident, FAULTS)
        self.journal.log(repr(incident))
        return incident

    def apply_incident(self, incident):
        flows = self.started_flows()
        match incident:
            case Notify():
                self.notify(flows[incident.flow % len(flows)], incident)
            case Cancel():
                self.cancel(flows[incident.flow % len(flows)])
            case Requeue() if letters := self.dead_letters():
                letter = letters[incident.letter % len(letters)]
                if self.journal.faults or not self.is_queued_again(letter):
                    self.requeue(letter.id, repair=incident.repair)
            case Deploy(between_attempts=True) if self.deploy_after is None:
                self.deploy_after = self.journal.steps_started
            case Deploy():
                self.deployed = True
            case Late():
                self.pending_delay = incident
            case Pause():
                self.pause(incident.seconds)

    def pause(self, seconds):
        limit = self.limit_delay(seconds, self.network.waiting())
        self.advance(min(limit, 2 * HOUR) if self.tasks else limit)  # No process is frozen for weeks.

    def notify(self, flow, incident):
        deadlines = [
            deadline for position, deadline in self.journal.deadlines.items() if position not in self.journal.outcomes
        ]
        if incident.deadline is not None and deadlines:
            self.pause(min(deadlines) + incident.deadline - time.time())
        self.notification_count += 1
        value = f"note {self.notification_count}"
        self.journal.log(f"notifies {flow.id} of {incident.name}: {value}")
        options = {} if incident.event_id is None else {"notification_id": incident.event_id}
        notify_flow(flow.queue, flow.id, incident.name, value, **options)
        if incident.event_id is None or (incident.name, incident.event_id) not in flow.event_ids:
            flow.notifications[incident.name].append((value, time.time()))
        flow.event_ids.add((incident.name, incident.event_id))

    def cancel(self, flow):
        """Cancels a flow from a process of its own. The operator tries again if that fails."""

        def try_again():
            if task.process.status != 0:
                flow.perhaps_cancelled = True
                self.incidents.appendleft(Cancel(flow=self.started_flows().index(flow)))

        def call_cancel():
            try:
                answer = cancel_event(flow.queue, flow.id)
            except BrokerError:
                exit_process(1)
            self.journal.log(f"cancel_event({flow.id}) returns {answer}")
            flow.perhaps_cancelled |= answer is None
            if answer and flow.cancelled_at is None:
                flow.cancelled_at = time.time()
            if must_succeed and self.task_count == task_count:
                self.journal.require(answer, f"{flow.id} waits, but cannot be cancelled")

        is_first_cancel = (
            flow.cancelled_at is None and not flow.perhaps_cancelled and not flow.compensates and flow is self.root
        )
        must_succeed = is_first_cancel and not self.tasks and event_status(flow.queue, flow.id).state == "waiting"
        task, task_count = self.start(call_cancel), self.task_count
        task.process.on_exit.append(try_again)
        self.resume(task)

    def started_flows(self):
        return [flow for flow in self.journal.flows.values() if flow.id is not None]

    def dead_letters(self):
        return [letter for name in self.broker.queues() for letter in self.broker.queue(name).dead]

    def is_queued_again(self, letter):
        """Returns whether a requeued flow has published the item of this dead letter again. A requeue of the letter
        would rightly run it once more, but without a fault the journal expects a requeue between any two runs."""
        return any((offer.queue, offer.message.id) == (JOBS, letter.id) for offer in self.network.waiting())

    def requeue(self, event_id, *, repair):
        self.journal.log(f"requeues {event_id}")
        self.journal.repaired |= repair
        self.journal.requeues.append(event_id)
        dead_jobs = self.broker.queue(JOBS).dead
        self.journal.requeued_jobs.update(json.loads(letter.body) for letter in dead_jobs if letter.id == event_id)
        for name in self.broker.queues():
            self.broker.sweep_dead(
                name, lambda letter: SweepAction.REQUEUE if letter.id == event_id else SweepAction.KEEP
            )


class SecondStartWorld(World):
    """Runs the program until it waits, cancels it, and starts it again with the same id. The history begins then.

    The cancellation is only a signal, as that of a transaction is, so the second start may overtake it."""

    def run(self):
        incidents, self.incidents = self.incidents, deque()
        queue = self.root.queue
        flow_id = self.root.id = queue_json_publish(queue, "f/0", event_id=f"f-{next(_flow_numbers)}")
        self.settle()
        self.incidents, self.ticks, self.all_ticks = incidents, 0, 0
        self.journal.flows["g"] = second = Flow(self.root.program, queue)
        second.id = flow_id
        self.broker.put(f"{queue}.signals", [message_for(FlowCancellation(flow_id, repeat=True))], 0)
        queue_json_publish(queue, "g/0", event_id=flow_id)
        notify_flow(queue, flow_id, "paid", "for the second")
        self.settle()
        assert "for the second" in event_status(queue, flow_id).result

    def limit_delay(self, seconds, offers):
        return min(seconds, 2 * HOUR)


def _make_error(error_class, *arguments, permanent=False):
    """Returns the exception for a fault. A permanent one saves a minute of simulated retries."""
    error = error_class("the broker does not answer", *arguments)
    error.permanent = permanent
    return error


def _format_values(values):
    return " ".join(f"{value!s:.70}" for value in values if not isinstance(value, float))
