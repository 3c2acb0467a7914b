"""Synchronous and async flows of 50 trivial steps, many at once, as steps a second: beside plain events of the same
broker, and beside DBOS Transact on the same PostgreSQL. Further rows measure what sleeping flows cost a consumer, and
whether the turns of a long loop become slower.

The flows are there first. The time is from the beginning of the first one to the end of the last one.
"""

import subprocess
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from itertools import pairwise
from statistics import median

import psycopg

from benchmarks.apps.drain import singles
from benchmarks.apps.flows import STEPS
from benchmarks.processes import cpu, pss
from benchmarks.result import Result
from benchmarks.scene import executors_of, scene, until
from benchmarks.speed.bench import PEERS_PYTHON, Bench, Figures, Medians, rounds
from postroom import queue_json_publish, queue_json_publish_many
from testbed.postgres import Postgres
from testbed.rabbit import kill_group
from testbed.waiting import PATIENCE

MOST_SECONDS = 150
FLOWS = 100
THEIR_FLOWS = {"sequence": 40, "parallel": 10, "async-sequence": 40, "async-parallel": 10}
"""How many of each kind DBOS runs, which is some seconds' work."""
TIMES_DBOS = 8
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
    def flows(self, name: str, full: int) -> Figures:
        """A worker of ``benchmarks.apps.flows`` runs so many flows."""
        flows = self.events(full)
        queue_json_publish_many(name, list(range(flows)))
        consumer = self._consumer(name)
        figures = self._ended(flows, consumer)
        self.here.stop([consumer])
        return figures

    def theirs(self, name: str, full: int) -> Figures:
        """DBOS does the same, in a new database."""
        assert isinstance(self.here.server, Postgres)
        database = f"dbos{time.monotonic_ns()}"
        self.here.server.create(database)
        flows = self.events(full)
        command = (str(PEERS_PYTHON), "-m", "benchmarks.peers.dbos", name, str(flows))
        self._forget()
        process = self.here.start_program(*command, POSTROOM_BROKER=self.here.server.address(database))
        figures = self._ended(flows, process)
        kill_group(process)
        return figures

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

    def idle(self, asleep: int) -> Figures:
        """What a consumer and its executors need while so many flows sleep: MB, and milliseconds of processor time
        for each second. ``server``: those of PostgreSQL."""
        if asleep:
            self._fall_asleep(asleep)
        consumer = self._consumer("asleep")
        until(lambda: self._broker.figures("asleep").consumers > 0, PATIENCE)
        until(lambda: self._used(consumer, 3.0)["cpu"] < STARTED, PATIENCE)
        used = self._used(consumer, IDLE)
        memory = sum(pss(pid) for pid in (consumer.pid, *executors_of(consumer.pid)))
        self.here.stop([consumer])
        return {"mb": memory, **used}

    def _used(self, consumer: "subprocess.Popen[bytes]", seconds: float) -> Figures:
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

    def _consumer(self, queue: str) -> "subprocess.Popen[bytes]":
        """Consumes only one flow, so that the executors of the others do not start during the measurement."""
        self._forget()
        return self.here.start("-m", "postroom", "process_queue", "--app", "benchmarks.apps.flows", "--queue", queue)

    def _forget(self) -> None:
        for file in ("began", "ended"):
            (self.here.folder / file).unlink(missing_ok=True)

    def _ended(self, flows: int, process: "subprocess.Popen[bytes]") -> Figures:
        """Waits for so many flows. Returns their steps a second."""
        began, ended = self._wait_for(flows, process, LONGEST)
        return {"rate": flows * STEPS / (max(ended) - min(began))}

    def _wait_for(
        self, ends: int, process: "subprocess.Popen[bytes]", seconds: float, pause: float = 0.05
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
    measures: dict[str, Callable[[], Figures]] = {
        "plain events": partial(bench.drain, singles, EVENTS),
        **{name: partial(bench.flows, name, FLOWS) for name in THEIR_FLOWS},
    }
    if PEERS_PYTHON.exists():
        measures |= {f"dbos {name}": partial(bench.theirs, name, flows) for name, flows in THEIR_FLOWS.items()}
    return measures


def _judge_steps(result: Result, found: Medians) -> None:
    for name in THEIR_FLOWS:
        rate = found[name]["rate"]
        result.note(**{f"{name}_to_plain_events": round(rate / found["plain events"]["rate"], 3)})
        if PEERS_PYTHON.exists():
            result.at_least(f"{name}_to_dbos", rate / found[f"dbos {name}"]["rate"], TIMES_DBOS)


def _sleeping(bench: FlowBench) -> dict[str, Callable[[], Figures]]:
    return {"none asleep": partial(bench.idle, 0), "all asleep": partial(bench.idle, ASLEEP)}


def _judge_sleeping(result: Result, found: Medians) -> None:
    none, asleep = found["none asleep"], found["all asleep"]
    result.at_most("mb_for_100000_asleep", asleep["mb"] - none["mb"], 2)
    result.at_most("cpu_ms_a_second_for_100000_asleep", asleep["cpu"] - none["cpu"], 5)
    result.at_most("server_ms_a_second_for_100000_asleep", asleep["server"] - none["server"], 5)


def _turns(bench: FlowBench) -> dict[str, Callable[[], Figures]]:
    return {"loop": bench.turns}


def _judge_turns(result: Result, found: Medians) -> None:
    result.at_most("last_turns_to_first", found["loop"]["last"] / found["loop"]["first"], 1.2)  # a fifth is noise


ROWS = {
    "steps": (_steps, _judge_steps, 3),
    "turns": (_turns, _judge_turns, 1),
    "sleeping": (_sleeping, _judge_sleeping, 1),
}
"""Each with its rounds."""


def run(short: bool = False, row: str | None = None) -> Result:
    """Three rounds of steps, or as many as ``MOST_SECONDS`` allow; in the short form one, of a tenth of the size."""
    result = Result("flows")
    with scene("postgresql") as here:
        bench = FlowBench(here, 10 if short else 1)
        for name, (measures, judge, most) in ROWS.items():
            if row in (None, name):
                done, medians = rounds(measures(bench), 1 if short else most, MOST_SECONDS)
                result.note(**{name: {"rounds": done, **medians}})
                judge(result, medians)
        bench.close()
    return result
