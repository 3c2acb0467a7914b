"""Synchronous and async flows of 50 trivial steps, many at once, as steps a second: beside plain events of the same
broker, and beside DBOS Transact on the same PostgreSQL. Further rows measure whether a parallel step costs more in a
wide fan-out, how soon a cancelled one compensates, what sleeping flows cost a consumer, and whether the turns of a
long loop become slower.

The time is from the beginning of the first flow to the end of the last one. All workers are warmed up, and get a few
seconds of work in turn. A ratio is the median of those within each round.

The row ``short`` has flows of a few steps, as flows a second, in a worker without options. On both sides, commits
wait for the disk, and the time is from before the first flow is stored until the end of the last one is stored.
Postroom gets them by ``enqueue_many``. DBOS calls them directly, and runs as many at a time as was quickest in a
trial. The measures named ``bare`` show the limit: plain jobs that make only a flow's commits and deliveries.
"""

import os
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from itertools import pairwise
from statistics import mean, median
from typing import Any

import psycopg

from benchmarks.apps import bare_flows, short_flows
from benchmarks.apps.drain import singles
from benchmarks.apps.flows import STEPS, cancelled, paced
from benchmarks.speed.bench import PEERS_PYTHON, Bench, Figures, Medians, Rounds, rounds
from postroom import queue_json_publish, queue_json_publish_many
from postroom.extensions.results.flow_rows import require_flow_rows
from postroom.extensions.results.states import FlowState
from testbed.postgres import Postgres
from testbed.processes import cpu, pss
from testbed.rabbit import kill_group
from testbed.result import Result
from testbed.scene import Scene, executors_of, scene, until
from testbed.waiting import TIMEOUT, eventually

MOST_SECONDS = 260
FLOWS = 48
DBOS_FLOWS = {"sequence": 16, "parallel": 3, "async-sequence": 16, "async-parallel": 3}
"""How many of each kind DBOS runs at once, which is one or two seconds' work. Three parallel flows are enough to
fill its queue's slots, and its rate does not rise with more of them."""
TIMES_DBOS = {"sequence": 8, "parallel": 30, "async-sequence": 8, "async-parallel": 30}
SHORT_FLOWS = {"empty": 2000, "three_steps": 1000, "sleeping": 2000, "three_parallel": 500}
"""How many of each kind both sides run in a round. They take longer than the sleep, which would otherwise decide."""
DBOS_TOGETHER = 4, 16, 64
DBOS_ASLEEP = 500
"""DBOS has a thread for each sleeping workflow. So many never leave it idle."""
TRIAL_SHARE = 10
"""A trial has the flows of a round, divided by this."""
NARROW, WIDE = 50, 50_000
FANNED_OUT = 10_000
"""A measurement of a narrow fan-out has enough flows for so many steps."""
CANCELLED = 100_000
"""The items of a fan-out that is cancelled."""
TURNS, COMPARED = 10_000, 500
"""The turns of the loop, and how many of its first and last ones are compared."""
LONGEST_TURN = 0.2
"""Seconds that a turn may take on average before the measurement is given up."""
EVENTS = 10_000
ASLEEP, REALLY = 100_000, 1000
"""Flows that sleep. Most of them are copies that the server makes."""
IDLE = 10.0
STARTED = 30
"""Milliseconds of processor time a second that a consumer needs at most once it has started."""
LONGEST = 120.0

COPIES = (
    "INSERT INTO postroom.delayed (due, published, lane, id, headers, body)"
    " SELECT due, published, lane, id || copy, headers, body FROM postroom.delayed, generate_series(2, %s) copy",
    "INSERT INTO postroom.results SELECT queue, event || copy, step, item, state, source, body, at, expires"
    " FROM postroom.results, generate_series(2, %s) copy",
)


class FlowBench(Bench):
    def __init__(self, here: Scene, size: int) -> None:
        super().__init__(here, size)
        self._workers: dict[str, subprocess.Popen[bytes]] = {}
        self._dbos: subprocess.Popen[str] | None = None
        self._dbos_together = {"sleeping": DBOS_ASLEEP}

    def flows(self, name: str, flows: int, steps: int = STEPS) -> Figures:
        """A worker of ``benchmarks.apps.flows`` runs so many flows. It keeps running until ``stop_workers``."""
        if name not in self._workers:
            self._workers[name] = self._consumer(name)
            self.flows(name, 3)
        self._forget()
        queue_json_publish_many(name, [steps] * flows)
        return self._ended(flows, self._workers[name], steps)

    def dbos_flows(self, name: str, flows: int) -> Figures:
        """DBOS does the same, in a database of its own. It is suspended between its turns, because it polls."""
        if self._dbos is None:
            self._dbos = self._start_dbos("dbos")
            for each in DBOS_FLOWS:
                self.dbos_flows(each, 1)
        self._forget()
        self._dbos.send_signal(signal.SIGCONT)
        print(name, flows, file=self._dbos.stdin, flush=True)
        figures = self._ended(flows, self._dbos)
        self._dbos.stdout.readline()
        self._dbos.send_signal(signal.SIGSTOP)
        return figures

    def short_flows(self, name: str, flows: int) -> Figures:
        """One worker runs all kinds of ``benchmarks.apps.short_flows``. It keeps running until ``stop_workers``."""
        if "short" not in self._workers:
            self._workers["short"] = self.here.start("-m", "postroom", "worker", "--app", short_flows.__name__)
            for each, count in SHORT_FLOWS.items():
                self.short_flows(each, self.events(count))
        rows = require_flow_rows(self._broker, name)

        def are_done(ids: list[str]) -> bool:
            return list(rows.read_states(ids).values()).count(FlowState.DONE) == len(ids)

        began = time.monotonic()
        ids = short_flows.FLOWS[name].enqueue_many([(number,) for number in range(flows)])
        # Asking for all flows each time would take much of the machine.
        if not until(lambda: are_done(ids[-1:]) and are_done(ids), LONGEST, 0.01):
            raise RuntimeError(f"the flows did not end:\n{self.here.log()[-3000:]}")
        return {"rate": flows / (time.monotonic() - began)}

    def bare_flows(self, name: str, flows: int) -> Figures:
        """Does the same with the jobs of ``benchmarks.apps.bare_flows``."""
        if "bare" not in self._workers:
            self._workers["bare"] = self.here.start("-m", "postroom", "worker", "--app", bare_flows.__name__)
            for each, count in SHORT_FLOWS.items():
                self.bare_flows(each, self.events(count))
        self._forget()
        began = time.monotonic()
        bare_flows.JOBS[name].enqueue_many([(number,) for number in range(flows)])
        if not until(lambda: len(self.here.effects("ended")) >= flows, LONGEST, 0.01):
            raise RuntimeError(f"the jobs did not end:\n{self.here.log()[-3000:]}")
        return {"rate": flows / (time.monotonic() - began)}

    def dbos_short_flows(self, name: str, flows: int) -> Figures:
        """Also returns how many DBOS has run ``together``."""
        if name not in self._dbos_together:
            trial = partial(self._time_dbos, name, max(1, flows // TRIAL_SHARE))
            trial(max(DBOS_TOGETHER))  # This opens its connections.
            self._dbos_together[name] = min(DBOS_TOGETHER, key=trial)
        together = self._dbos_together[name]
        return {"rate": flows / self._time_dbos(name, flows, together), "together": together}

    def _time_dbos(self, name: str, flows: int, together: int) -> float:
        if self._dbos is None:
            self._dbos = self._start_dbos("dbos_short")
        self._dbos.send_signal(signal.SIGCONT)
        print(name, flows, together, file=self._dbos.stdin, flush=True)
        seconds = float(self._dbos.stdout.readline())
        self._dbos.send_signal(signal.SIGSTOP)
        return seconds

    def _start_dbos(self, peer: str) -> subprocess.Popen[str]:
        assert isinstance(self.here.server, Postgres)
        self.here.server.create(peer)
        url = self.here.server.address(peer)
        return self.here.talk_to("-m", f"benchmarks.peers.{peer}", python=str(PEERS_PYTHON), POSTROOM_BROKER=url)

    def stop_workers(self) -> None:
        self.here.stop([self._workers.pop(name) for name in list(self._workers)])
        if self._dbos is not None:
            kill_group(self._dbos)
            self._dbos = None

    def turns(self) -> Figures:
        """One flow loops with ``Run.restart``. Returns the median milliseconds of its first and its last turns, and
        the share of the turns whose wait has suspended the flow, because the notification had not arrived yet."""
        turns, compared = self.events(TURNS), self.events(COMPARED)
        queue_json_publish("turns", turns)
        consumer = self._consumer("turns")
        began, ended = self._wait_for(turns, consumer, turns * LONGEST_TURN, pause=1.0)
        self.here.stop([consumer])
        took = [1000 * (later - earlier) for earlier, later in pairwise(ended)]
        first, last = median(took[:compared]), median(took[-compared:])
        return {"first": first, "last": last, "suspended": len(began) / turns - 1}

    def cancellation(self, has_rate: bool) -> Figures:
        """Cancels a fan-out whose items have begun to run. Returns the seconds from the call of ``cancel`` until it
        returns, until the flow compensates, and with a rate until a job that waited behind the items runs."""
        self._forget()
        queues = "--queue", "cancelled", "--queue", "paced"
        consumer = self.here.start("-m", "postroom", "worker", "--app", "benchmarks.apps.flows", *queues)
        items = self.events(CANCELLED)
        flow_id = cancelled.enqueue(items, has_rate=has_rate)
        if not until(lambda: self.here.effects("began") and cancelled.status(flow_id).state == "waiting", LONGEST):
            raise RuntimeError(f"the flow did not fan out:\n{self.here.log()[-3000:]}")
        if has_rate:
            paced.enqueue(-1)
        called = time.monotonic()
        cancelled.cancel(flow_id)
        figures = {"items": items, "call": time.monotonic() - called}
        _, (compensated,) = self._wait_for(1, consumer, LONGEST)
        figures["compensation"] = compensated - called
        if has_rate:
            eventually(lambda: self.here.effects("neighbour"), self.here.log)
            figures["neighbour"] = float(self.here.effects("neighbour")[0]) - called
        self.here.stop([consumer])
        return figures

    def idle(self, asleep: int) -> Figures:
        """What a consumer and its executors need while so many flows sleep: MB, and milliseconds of processor time
        for each second. ``server``: those of PostgreSQL."""
        if asleep:
            self._fall_asleep(asleep)
        consumer = self._consumer("asleep")
        eventually(lambda: self._broker.figures("asleep").consumers > 0, self.here.log)
        until(lambda: self._used(consumer, 3.0)["cpu"] < STARTED, TIMEOUT)
        used = self._used(consumer, IDLE)
        memory = sum(pss(pid) for pid in (consumer.pid, *executors_of(consumer.pid)))
        self.here.stop([consumer])
        return {"mb": memory, **used}

    def _used(self, consumer: subprocess.Popen[bytes], seconds: float) -> Figures:
        """In the next seconds."""
        assert isinstance(self.here.server, Postgres)
        server = int((self.here.server.folder / "pid").read_text())
        parents = {"cpu": consumer.pid, "server": server}
        before = {name: _times(pid) for name, pid in parents.items()}
        time.sleep(seconds)
        return {
            name: 1000 * sum(used - before[name].get(each, 0.0) for each, used in _times(pid).items()) / seconds
            for name, pid in parents.items()
        }

    def _fall_asleep(self, flows: int) -> None:
        some = self.events(REALLY)
        queue_json_publish_many("asleep", [None] * some)
        consumer = self._consumer("asleep")
        self._ended(some, consumer)
        self.here.stop([consumer])
        with closing(psycopg.connect(self.here.url, autocommit=True)) as connection:
            for copy in COPIES:
                connection.execute(copy, [flows // some])
            connection.execute("VACUUM ANALYZE")
            connection.execute("CHECKPOINT")

    def _consumer(self, queue: str) -> subprocess.Popen[bytes]:
        """Consumes only one flow, so that the executors of the others do not start during the measurement."""
        self._forget()
        return self.here.start("-m", "postroom", "worker", "--app", "benchmarks.apps.flows", "--queue", queue)

    def _forget(self) -> None:
        for file in ("began", "ended"):
            with suppress(FileNotFoundError):
                os.truncate(self.here.folder / file, 0)  # the workers keep it open

    def _ended(self, flows: int, process: subprocess.Popen[Any], steps: int = STEPS) -> Figures:
        """Waits for so many flows. Returns their steps a second."""
        began, ended = self._wait_for(flows, process, LONGEST)
        return {"rate": flows * steps / (max(ended) - min(began))}

    def _wait_for(
        self, ends: int, process: subprocess.Popen[bytes], seconds: float, pause: float = 0.05
    ) -> tuple[list[float], list[float]]:
        """Waits until so many flows or turns have ended. Returns the times at which they began and ended."""
        if not until(lambda: len(self.here.effects("ended")) >= ends or process.poll() is not None, seconds, pause):
            raise RuntimeError(f"the flows did not end:\n{self.here.log()[-3000:]}")
        began, ended = ([float(line) for line in self.here.effects(name)] for name in ("began", "ended"))
        if len(ended) < ends:
            raise RuntimeError(f"the flows' process ended too soon:\n{self.here.log()[-3000:]}")
        return began, ended


def _times(parent: int) -> dict[int, float]:
    """The processor time that a process and its children have used."""
    times = {}
    for pid in (parent, *executors_of(parent)):
        with suppress(FileNotFoundError, ProcessLookupError):  # one of PostgreSQL's that has ended
            times[pid] = cpu(pid)
    return times


def _steps(bench: FlowBench) -> dict[str, Callable[[], Figures]]:
    """The measures that are compared with each other are neighbours."""
    measures: dict[str, Callable[[], Figures]] = {"plain events": partial(bench.drain, singles, EVENTS)}
    for kind in ("", "async-"):
        for name in (f"dbos {kind}sequence", f"{kind}sequence", f"{kind}parallel", f"dbos {kind}parallel"):
            if (way := name.removeprefix("dbos ")) == name:
                measures[name] = partial(bench.flows, name, bench.events(FLOWS))
            elif PEERS_PYTHON.exists():
                measures[name] = partial(bench.dbos_flows, way, max(1, bench.events(DBOS_FLOWS[way])))
    return measures


def _judge_steps(result: Result, found: Rounds) -> None:
    for name, times in TIMES_DBOS.items():
        result.note(**{f"{name}_to_plain_events": round(found.ratio(name, "plain events"), 3)})
        if PEERS_PYTHON.exists():
            result.aim_at_least(f"{name}_to_dbos", found.ratio(name, f"dbos {name}"), times)
    for kind in ("", "async-"):
        result.aim_at_least(f"{kind}parallel_to_sequence", found.ratio(f"{kind}parallel", f"{kind}sequence"), 1)


def _short(bench: FlowBench) -> dict[str, Callable[[], Figures]]:
    measures: dict[str, Callable[[], Figures]] = {}
    for name, flows in SHORT_FLOWS.items():
        measures[name] = partial(bench.short_flows, name, bench.events(flows))
        if PEERS_PYTHON.exists():
            measures[f"dbos {name}"] = partial(bench.dbos_short_flows, name, bench.events(flows))
            measures[f"bare {name}"] = partial(bench.bare_flows, name, bench.events(flows))
    if PEERS_PYTHON.exists():
        flows = bench.events(SHORT_FLOWS["three_parallel"])
        measures["dbos three_gathered"] = partial(bench.dbos_short_flows, "three_gathered", flows)
    return measures


def _judge_short(result: Result, found: Rounds) -> None:
    if PEERS_PYTHON.exists():
        for name in SHORT_FLOWS:
            result.aim_at_least(f"{name}_to_dbos", found.ratio(name, f"dbos {name}"), 5)
            result.note(**{f"bare_{name}_to_dbos": round(found.ratio(f"bare {name}", f"dbos {name}"), 3)})
        result.note(three_parallel_to_dbos_gathered=round(found.ratio("three_parallel", "dbos three_gathered"), 3))


def _fan_out(bench: FlowBench) -> dict[str, Callable[[], Figures]]:
    """A wide fan-out takes too long for several rounds. The narrow ones run before and after it instead, so that a
    drift in the machine's speed cancels out."""
    return {
        f"{name} {width}{again}": partial(bench.flows, name, max(1, FANNED_OUT // width), bench.events(width))
        for name in ("each", "all")
        for width, again in ((NARROW, ""), (WIDE, ""), (NARROW, " again"))
    }


def _judge_fan_out(result: Result, found: Rounds) -> None:
    for name in ("each", "all"):
        cost = mean(found.ratio(f"{name} {NARROW}{again}", f"{name} {WIDE}") for again in ("", " again"))
        result.aim_at_most(f"{name}_widest_step_to_narrowest", cost, 1.2)  # a fifth is noise


def _cancel(bench: FlowBench) -> dict[str, Callable[[], Figures]]:
    return {"steps": partial(bench.cancellation, has_rate=False), "jobs": partial(bench.cancellation, has_rate=True)}


def _judge_cancel(result: Result, found: Medians) -> None:
    for name in ("steps", "jobs"):
        result.aim_at_most(f"seconds_until_cancelled_{name}_compensate", found[name]["compensation"], 10)
    result.aim_at_most("seconds_until_the_next_job_runs", found["jobs"]["neighbour"], 10)


def _sleeping(bench: FlowBench) -> dict[str, Callable[[], Figures]]:
    return {"none asleep": partial(bench.idle, 0), "all asleep": partial(bench.idle, ASLEEP)}


def _judge_sleeping(result: Result, found: Medians) -> None:
    none, asleep = found["none asleep"], found["all asleep"]
    result.at_most("mb_for_100000_asleep", asleep["mb"] - none["mb"], 2)
    result.aim_at_most("cpu_ms_a_second_for_100000_asleep", asleep["cpu"] - none["cpu"], 5)
    result.aim_at_most("server_ms_a_second_for_100000_asleep", asleep["server"] - none["server"], 5)


def _turns(bench: FlowBench) -> dict[str, Callable[[], Figures]]:
    return {"loop": bench.turns}


def _judge_turns(result: Result, found: Medians) -> None:
    result.aim_at_most("last_turns_to_first", found["loop"]["last"] / found["loop"]["first"], 1.2)  # a fifth is noise


ROWS = {
    "steps": (_steps, _judge_steps, 20),
    "short": (_short, _judge_short, 5),
    "fan-out": (_fan_out, _judge_fan_out, 1),
    "cancel": (_cancel, _judge_cancel, 1),
    "turns": (_turns, _judge_turns, 1),
    "sleeping": (_sleeping, _judge_sleeping, 1),
}
"""Each with its rounds."""


def run(short: bool = False, row: str | None = None) -> Result:
    """A row has fewer rounds if they exceed ``MOST_SECONDS``. The short form has one, of a tenth of the size."""
    result = Result("flows")
    with scene("postgresql") as here:
        bench = FlowBench(here, 10 if short else 1)
        for name, (measures, judge, most) in ROWS.items():
            if row in (None, name):
                done, medians = rounds(measures(bench), 1 if short else most, MOST_SECONDS)
                result.note(**{name: {"rounds": done, **medians}})
                judge(result, medians)
                bench.stop_workers()
        bench.close()
    return result
