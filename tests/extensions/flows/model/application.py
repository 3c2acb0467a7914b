"""Runs a program as a real flow."""

import inspect
import time
from datetime import UTC, datetime
from functools import partial

from postroom import JobCancelled, Queue, StepFailed, assign_queue, flow, job
from postroom.core.queues import registry

from . import mail, sms
from .journal import CANCELLED, FAILED, MAX_ATTEMPTS, TIMED_OUT, Flow, Journal, current_position, perform
from .programs import HOUR, Added, Children, Nested, Parallel, Restart, Sleep, Step, Try, Wait

ORDER = 7
LIMITS = {"max_attempts": MAX_ATTEMPTS, "max_crashes": MAX_ATTEMPTS, "backoff": 1}
FLOWS = {False: "model_plain", True: "model_async"}
"""The queues of the flows, by whether they are async."""
JOBS = "model_jobs"
ITEMS = "model_items"


def declare():
    """Declares the workers. The payload of a flow is its name and its number of restarts, as in ``f/0``."""

    @assign_queue(Queue(JOBS, str, **LIMITS))
    def consume(position: str):
        return item(position)

    @flow(Queue(FLOWS[False], str, **LIMITS))
    def plain(run, payload: str):
        try:
            FlowCall(run, payload).call().send(None)  # Nothing suspends this coroutine.
        except StopIteration as stop:
            return stop.value

    @flow(Queue(FLOWS[True], str, **LIMITS), timeout=24 * HOUR)  # No pause of a history may end a step.
    async def asynchronous(run, payload: str):
        return await FlowCall(run, payload).call()

    job(ITEMS, **LIMITS)(item_as_job)


def item(position):
    return perform("item", position)


def item_as_job(position: str):
    return perform("item", position)


def charge(order):
    return perform("partial")


def check(order):
    return perform("other partial")


def named(order):
    return perform("named")


def blocking(order):
    return perform("coroutine")


async def coroutine(order):
    return perform("coroutine")


class FlowCall:
    """One call of a flow's function. Its result lists the outcomes of its operations, except the added ones."""

    def __init__(self, run, payload):
        self.run = run
        self.payload = payload
        self.name, _, self.restarts = payload.rpartition("/")
        self.journal = Journal.current
        self.flow = self.journal.flows[self.name]
        self.result = []
        self.failures = []

    async def call(self):
        self.journal.require(self.flow.id in (None, self.run.id), f"the child {self.name} starts under a second id")
        self.flow.id, self.flow.started = self.run.id, True
        await self.run_block(self.flow.program.body, self.payload)
        return self.result

    async def run_block(self, nodes, prefix):
        for index, node in enumerate(nodes):
            await self.run_statement(node, f"{prefix}.{index}")

    async def run_statement(self, node, position):
        match node:
            case Try():
                exception_class = JobCancelled if node.cancellation else StepFailed
                try:
                    await self.run_block(node.body, position)
                except exception_class:
                    await self.run_block(node.handler, f"{position}.except")
                    if node.reraise:
                        raise
            case Added():
                if self.journal.actor.deployed and (not node.patched or self.patched(position)):
                    await self.run_operation(node, position)
            case Restart() if self.restarts != "0":
                pass
            case _:
                self.result.append(await self.run_operation(node, position))

    def patched(self, position):
        answer = self.run.patched(position)
        self.journal.observe(f"{position}.patched", answer)
        return answer

    async def run_operation(self, node, position):
        if not isinstance(node, Added):
            self.journal.final_failures.update(self.failures)
        current_position.set(position)
        try:
            outcome = self.begin(node, position)
            outcome = _to_json(await outcome if inspect.isawaitable(outcome) else outcome)
        except TimeoutError:
            outcome = TIMED_OUT
        except StepFailed:
            self.journal.observe(position, FAILED)
            self.failures.append(position)
            raise
        except JobCancelled:
            self.journal.observe(position, CANCELLED)
            raise
        self.journal.observe(position, outcome)
        return outcome

    def begin(self, node, position):
        """Calls the method of ``Run``, and returns its result or its awaitable."""
        run = self.run
        match node:
            case Step():
                self.journal.behaviours[position] = node.behaviour
                return self.step(node.function, ORDER)
            case Added():
                return self.step(node.function, ORDER + (node.function == "mail"))
            case Nested():
                return run.step(self.nested_async if self.flow.program.is_async else self.nested)
            case Parallel():
                items = [f"{position}[{index}]" for index in range(len(node.behaviours))]
                self.journal.behaviours.update(zip(items, node.behaviours, strict=True))
                options = {"return_exceptions": node.return_exceptions}
                if node.how == "all":
                    return run.all(*(partial(item, item_position) for item_position in items), **options)
                function = {"queue": registry.find_queue(JOBS), "job": item_as_job, "each": item}[node.how]
                return run.each(function, items, **options)
            case Children():
                queue = registry.find_queue(FLOWS[node.programs[0].is_async])
                names = [f"{position}[{index}]" for index in range(len(node.programs))]
                for name, program in zip(names, node.programs, strict=True):
                    child_program = type(program)(program.body, node.programs[0].is_async)
                    self.journal.flows.setdefault(name, Flow(child_program, queue.name))
                payloads = [f"{name}/0" for name in names]
                return run.step(queue, *payloads) if len(names) == 1 else run.each(queue, payloads)
            case Sleep():
                return run.sleep(self.record_deadline(node, position))
            case Wait(names=[name]):
                return run.wait_for(name, timeout=self.record_deadline(node, position))
            case Wait():
                return run.wait_for_any(*node.names, timeout=self.record_deadline(node, position))
            case Restart():
                return run.restart(f"{self.name}/1")

    def step(self, function, order):
        run = self.run
        match function:
            case "mail" | "sms":
                return run.step(mail.send if function == "mail" else sms.send, order)
            case "partial" | "other partial":
                return run.step(partial(charge if function == "partial" else check, order))
            case "lambda":
                return run.step(lambda: perform("lambda"))
            case "other lambda":
                return run.step(lambda: perform("other lambda"))
            case "named":
                return run.options(name="stable").step(named, order)
            case "coroutine":
                return run.step(coroutine if self.flow.program.is_async else blocking, order)

    def nested(self):
        return self.run.step(mail.send, ORDER)

    async def nested_async(self):
        return await self.run.step(mail.send, ORDER)

    def record_deadline(self, node, position):
        """Notes the deadline of a sleep or a wait, and returns the argument for it."""
        if node.seconds is None:
            return None
        deadline = (self.journal.start if node.date else time.time()) + node.seconds
        self.journal.deadlines.setdefault(position, deadline)
        return datetime.fromtimestamp(deadline, UTC) if node.date else node.seconds


def _to_json(outcome):
    """Returns an outcome as JSON data."""
    if isinstance(outcome, list | tuple):
        return [_to_json(element) for element in outcome]
    return FAILED if isinstance(outcome, StepFailed) else outcome
