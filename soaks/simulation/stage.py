"""The simulated processes of a round."""

import importlib
import os
import signal
import time
from datetime import UTC, datetime
from pathlib import Path

import msgspec

import postroom
from postroom.base.policy.key_rules import KeyRules, Throttle
from postroom.core.executor import executor
from postroom.core.executor.executor import declaration_of
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.assign import Assignment
from soaks.chaos import plan as plans
from soaks.chaos.history import Started, State
from soaks.chaos.plan import Plan
from soaks.chaos.stage import APP, OBSERVER, Servers, Stage
from testbed.scene import until
from testbed.simulator import system
from testbed.simulator.kernel import Process
from testbed.simulator.machine import Machine
from testbed.waiting import TIMEOUT

ADDED_LIMIT = KeyRules(Throttle(at_once=1000))
"""It puts a queue's events into lines, but is never reached, so the checker need not know when it is in force."""


class SimulatedStage(Stage):
    """It needs no servers, and observes the round from the machine's first process."""

    def __init__(self, plan: Plan, machine: Machine, folder: Path) -> None:
        super().__init__(plan, Servers(), folder)
        self.machine = machine
        self.has_added_limits = False
        self._folder = folder
        self._nodes: dict[str, Process] = {}

    def set_up(self) -> None:
        (self._folder / plans.FILE).write_bytes(msgspec.json.encode(self.plan))
        os.environ.update(SCENE_FOLDER=str(self._folder), CHAOS_NODE=OBSERVER)
        if self.plan.tasks:
            os.environ.update(POSTROOM_CELERY=f"{APP}.celery_tasks:app")
            app = importlib.import_module(f"{APP}.celery_tasks").app
            app.now = lambda: datetime.fromtimestamp(time.time(), UTC)  # ``datetime.now`` cannot be replaced
            app.finalize()
        self._observing = importlib.import_module(f"{APP}.observer")
        self._observing.database.create_tables()
        system.replace({executor: {"declaration_of": self._declare}})

    def _declare(self, assignment: Assignment) -> QueueDeclaration:
        """Returns the declaration of the current release. Simulated processes cannot import other code."""
        declaration = declaration_of(assignment)
        queues = [workload.queue for workload in self.plan.workloads if not (workload.is_task or workload.batch_size)]
        if self.has_added_limits and declaration.keys is None and declaration.name in queues:
            return msgspec.structs.replace(declaration, keys=ADDED_LIMIT)
        return declaration

    def start(self, node: str) -> None:
        consumer = ("postroom", "worker", "--app", f"{APP}.workers", *self.plan.flags(node))
        program = consumer if node in self.plan.consumers else (f"{APP}.publisher",)
        self._nodes[node] = self.machine.start(node, *program, CHAOS_NODE=node)
        self.history.write(Started(time.monotonic(), node, str(Path(postroom.__file__).parent)))

    def process(self, node: str) -> Process:
        return self._nodes[node]

    def children(self, node: str, name: str) -> list[Process]:
        """Returns the live children of a node that have this name: ``executor`` or ``template``."""
        return [each for each in self._nodes[node].children if each.name == name and each.status is None]

    def wait_for_handler(self, node: str, number: int) -> None:
        """Waits until the node has started far enough to handle the signal."""
        process = self._nodes[node]
        until(lambda: process.status is not None or number in process.handlers, TIMEOUT)

    def kill(self, node: str) -> None:
        if self._is_alive(node):
            self._nodes[node].signal(signal.SIGKILL)

    def stop(self, node: str) -> None:
        self.wait_for_handler(node, signal.SIGTERM)
        if not self._is_alive(node):
            return
        self._nodes[node].signal(signal.SIGTERM)
        if (status := self._nodes[node].wait(TIMEOUT)) != 0:
            self._trouble(node, f"had the status {status} after SIGTERM")
            self._nodes[node].signal(signal.SIGKILL)

    def _is_alive(self, node: str) -> bool:
        if (status := self._nodes[node].status) is not None:
            self._trouble(node, f"ended by itself with status {status}")
        return status is None

    def look(self, request: str = "") -> State:
        return self._observing.look_again_and_again(request)
