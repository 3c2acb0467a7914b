"""The measurements that only the bench ``rabbitmq`` has: of the C client, and of other systems."""

import contextlib

from benchmarks.apps.drain import singles
from benchmarks.peers import ENVIRONMENT, WORKERS
from benchmarks.speed.bench import PEERS_PYTHON, Bench, Figures
from benchmarks.speed.c_client import CClient
from postroom.brokers.interface.inspection import MissingQueue
from testbed.rabbit import kill_group
from testbed.scene import Scene

WORK_MICROSECONDS = 120


class RabbitMQBench(Bench):
    """``no_yardstick`` says why there is no C client; empty: there is one."""

    def __init__(self, here: Scene, size: int) -> None:
        super().__init__(here, size)
        self.no_yardstick = ""
        try:
            self._c = CClient(here)
        except RuntimeError as error:
            self.no_yardstick = str(error).partition("\n")[0]
        self.fill(singles, 1)
        if not self.no_yardstick:
            self._c.take_message("singles")
        self._turns = str(int(self.run("spin", "calibrate", WORK_MICROSECONDS)["turns"]))

    def c_consume(self, full: int, prefetch: int) -> Figures:
        """The C client takes a backlog that Postroom published, acknowledging by 100."""
        self.fill(singles, self.events(full))
        return self._c.run("singles", "consume", self.events(full), prefetch)

    def c_publish(self, full: int, window: int) -> Figures:
        """The C client publishes what Postroom would, in windows of so many, each confirmed before the next."""
        self._broker.purge("singles")
        return self._c.run("singles", "publish", max(window, self.events(full)), window)

    def c_latency(self, full: int, rate: int) -> Figures:
        """Milliseconds from the beginning of the publish to the receipt on another connection."""
        self._broker.purge("singles")
        return self._c.run("singles", "latency", self.events(full), rate)

    def drain_peer(self, name: str, full: int) -> Figures:
        """A module of ``benchmarks.peers`` takes a backlog."""
        events = self.events(full)
        with contextlib.suppress(MissingQueue):
            self._broker.purge(name)
        python = [str(PEERS_PYTHON)]
        publisher = self.here.start_program(*python, "-m", f"benchmarks.peers.{name}", str(events))
        if publisher.wait(120) != 0:
            raise RuntimeError(f"{name} did not publish:\n{self.here.log()[-3000:]}")
        # Killed, with what it left to be purged: Celery takes 10 s to stop.
        return self.drained(name, [*python, *WORKERS[name]], events, kill_group, **ENVIRONMENT)

    def missing_peers(self) -> list[str]:
        """Those that are not installed, or not as they must be."""
        imports = [(name, [str(PEERS_PYTHON), "-c", f"import benchmarks.peers.{name}"]) for name in WORKERS]
        if not PEERS_PYTHON.exists():
            return list(WORKERS)
        return [name for name, command in imports if self.here.start_program(*command).wait(60) != 0]
