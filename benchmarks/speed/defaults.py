"""Compares ``postroom worker`` without options with other systems, on one RabbitMQ, with a backlog of ordinary jobs.

``rate`` counts the jobs that end in the ten seconds after the first one has begun. It is compared with that of the
peers when they are started as their quick starts say.

``steady`` is the rate in five seconds at full speed. It is compared with that of tuned peers, which have 256
threads, or a process for each core if the job computes. Postroom gets ``--max-concurrency 256`` for jobs that wait.
Then it is measured from the tenth second on. All others have their full size, and are measured from the third.

The mixed row compares ``postroom worker`` with its own fixed sizes instead. Memory is the largest PSS of all of a
system's processes.
"""

import math
import subprocess
import time

import pika
from msgspec import Struct

from testbed import processes
from testbed.rabbit import RabbitNode
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, scene, serving_executors_of, until
from testbed.waiting import TIMEOUT

from .bench import CORES, PYTHON, Figures, Rounds, python_version, rounded
from .losses import purge_backlog

APP = "benchmarks.apps.defaults"
CEILING = 256

WORKER = f"postroom worker --app {APP}"
PEERS = {
    "celery": f"celery -A {APP} worker",
    "dramatiq": f"dramatiq {APP}",
    "taskiq": f"taskiq worker {APP}:broker",
}
PEERS_QUEUES = {"celery": "celery", "dramatiq": "default", "taskiq": "taskiq"}
TUNED_FOR_WAITING = {
    # The large prefetch keeps Celery's threads supplied while their acknowledgements wait for its event loop.
    "celery tuned": f"{PEERS['celery']} --pool threads --concurrency {CEILING} --prefetch-multiplier 64",
    "dramatiq tuned": f"{PEERS['dramatiq']} --processes {CORES} --threads {CEILING // CORES}",
}
# Celery has a process for each core by default.
TUNED_FOR_COMPUTING = {"dramatiq tuned": f"{PEERS['dramatiq']} --processes {CORES} --threads 1"}
SHARE_OF_TUNED = 0.9
SHARE_OF_FIXED = 0.85

FIRST_SECONDS = 10.0
TUNED_WARM_UP = 3.0
STEADY_SECONDS = 5.0


class Load(Struct, kw_only=True):
    """The backlog repeats ``calls``. ``goal`` is the least ratio to the best default of the peers."""

    calls: list[str]
    goal: float
    fastest: float = 0.0
    """More repetitions a second than any system can run. It decides the size of a backlog that must not run out."""
    times: int | None = None
    """The repetitions of a backlog that may run out. Otherwise a system could win by running only the cheap jobs."""
    longest: float = 1.0
    """The seconds that a job takes at most, if it does not wait for a core."""
    tuned: dict[str, str] = {}
    rounds: int = 1
    """How often Postroom and Celery take turns. With several rounds, ``goal`` is the median ratio of the two."""
    sizes: list[tuple[int, int]] = []
    """The fixed processes and threads that are tried."""


ROWS = {
    "waits": Load(calls=["waits"], goal=2.0, fastest=CEILING, tuned=TUNED_FOR_WAITING),
    "brief": Load(calls=["brief"], goal=2.0, fastest=CEILING / 0.05, longest=0.05, tuned=TUNED_FOR_WAITING),
    "awaits": Load(calls=["awaits"], goal=2.0, fastest=CEILING),
    "computes": Load(
        calls=["computes"], goal=0.95, fastest=CORES * 40, longest=0.3, tuned=TUNED_FOR_COMPUTING, rounds=3
    ),
    "mixed": Load(calls=["waits"] * 4 + ["computes"], goal=1.0, times=100, sizes=[(2, 8), (2, 32)]),
    "idle": None,
}


def run(short: bool = False, row: str | None = None) -> Result:
    """The short form only runs ``postroom worker``, for three seconds."""
    result = Result("defaults")
    result.note(python=python_version(PYTHON))
    with RabbitNode() as node:
        for name, load in ROWS.items():
            if row not in (None, name):
                continue
            if load is None:
                _measure_idle(result, node)
            elif short:
                result.at_least(f"{name}_rate", _play(node, WORKER, load, 3.0).rate(3.0), 1)
            else:
                _compare(result, node, name, load)
    return result


def _compare(result: Result, node: RabbitNode, name: str, load: Load) -> None:
    peers = {peer: command for peer, command in PEERS.items() if (peer, name) != ("celery", "awaits")}
    fixed = {
        f"fixed {count}x{threads}": f"{WORKER} --processes {count} --threads {threads}"
        for count, threads in load.sizes
    }
    in_turns = {"postroom": WORKER}
    if load.rounds > 1:
        in_turns["celery"] = peers.pop("celery")

    each: dict[str, list[Figures]] = {}
    for contender, command in [
        *peers.items(),
        *[*in_turns.items()] * load.rounds,
        *load.tuned.items(),
        *fixed.items(),
    ]:
        figures = _measure(node, contender, command, load)
        each.setdefault(contender, []).append(figures)
        progress(f"{name}: {contender} {rounded(figures)}")
    measured = Rounds(each)
    result.note(**{name: {contender: rounded(figures) for contender, figures in measured.items()}})

    if load.rounds > 1:
        result.aim_at_least(f"{name}_to_celery", measured.ratio("postroom", "celery"), load.goal)
        result.aim_at_least(f"{name}_steady_to_celery", measured.ratio("postroom", "celery", "steady"), load.goal)
        return
    ours = measured["postroom"]["rate"]
    best_default = max(measured[peer]["rate"] for peer in peers)
    result.aim_at_least(f"{name}_to_peers", ours / best_default, load.goal)
    if load.tuned:
        to_better_tuned = min(measured.ratio("postroom", peer, "steady") for peer in load.tuned)
        result.aim_at_least(f"{name}_to_tuned", to_better_tuned, SHARE_OF_TUNED)
    if fixed:
        result.aim_at_least(
            f"{name}_to_best_fixed", ours / max(measured[size]["rate"] for size in fixed), SHARE_OF_FIXED
        )


def _measure(node: RabbitNode, contender: str, command: str, load: Load) -> Figures:
    """Runs a contender only for as long as its figures need. The jobs of the steady seconds must have time to end."""
    if contender in load.tuned:
        played = _play(node, command, load, TUNED_WARM_UP + STEADY_SECONDS + 2 * load.longest)
        return {"steady": played.steady(TUNED_WARM_UP), "mb": played.memory}
    if contender == "postroom" and load.tuned is TUNED_FOR_WAITING:
        played = _play(node, command, load, FIRST_SECONDS)
        seconds = FIRST_SECONDS + STEADY_SECONDS + 2 * load.longest
        raised = _play(node, f"{command} --max-concurrency {CEILING}", load, seconds)
        return {"rate": played.rate(FIRST_SECONDS), "steady": raised.steady(FIRST_SECONDS), "mb": played.memory}
    played = _play(node, command, load, FIRST_SECONDS)
    return {"rate": played.rate(FIRST_SECONDS), "steady": played.steady(TUNED_WARM_UP), "mb": played.memory}


class Played(Struct):
    """``runs`` has the beginning and the end of each job, in seconds since the first one began."""

    runs: list[tuple[float, float]]
    memory: float
    drained: bool

    def rate(self, seconds: float) -> float:
        if self.drained:
            seconds = min(seconds, max(ended for _, ended in self.runs))
        return sum(ended <= seconds for _, ended in self.runs) / seconds

    def steady(self, since: float) -> float:
        """A job counts with the share of its time that lies within the steady seconds. Jobs of one length end in
        waves, so a count of their ends would depend on where the last wave falls."""
        till = since + STEADY_SECONDS
        shares = ((min(ended, till) - max(began, since)) / (ended - began) for began, ended in self.runs)
        return sum(share for share in shares if share > 0) / STEADY_SECONDS


def _play(node: RabbitNode, command: str, load: Load, seconds: float) -> Played:
    system = command.split()[0]
    times = load.times or math.ceil(load.fastest * (seconds + 1))
    with scene(node) as here:
        _fill(here, system, load.calls, times)
        worker = here.start_program(PYTHON, "-m", *command.split(), SYSTEM=system)
        if not until(lambda: bool(here.effects()), TIMEOUT):
            raise RuntimeError(f"{command} runs no job:\n{here.log()[-3000:]}")
        first, memory = min(began for began, _ in _runs(here)), 0.0
        while (left := first + seconds - time.monotonic()) > 0:
            time.sleep(min(left, 1))
            memory = max(memory, processes.pss_of_tree(worker.pid))
        runs = [(began - first, ended - first) for began, ended in _runs(here)]
        if system == "postroom":
            here.stop([worker])
            purge_backlog(here, set(load.calls), expected=times * len(load.calls) - len(here.effects()))
    drained = len(runs) >= times * len(load.calls)
    if drained and load.times is None:
        raise RuntimeError(f"{command} has run out of jobs: raise `fastest` of this row")
    return Played(runs, memory, drained)


def _fill(here: Scene, system: str, calls: list[str], times: int) -> None:
    """Enqueues the calls so many times. A peer would need up to a minute for that, so its messages are copied."""
    if system == "postroom":
        _enqueue(here, system, calls, times)
        return
    _enqueue(here, system, calls, 1)
    queue = PEERS_QUEUES[system]
    with pika.BlockingConnection(pika.URLParameters(here.url)) as connection:
        channel = connection.channel()

        def wait_for_messages(count: int) -> None:
            if not until(lambda: channel.queue_declare(queue, passive=True).method.message_count == count, TIMEOUT):
                raise RuntimeError(f"the queue of {system} does not have its {count} messages")

        wait_for_messages(len(calls))
        messages = [channel.basic_get(queue, auto_ack=True) for _ in calls]
        for _, properties, body in messages * times:
            channel.basic_publish("", queue, body, properties)
        wait_for_messages(len(calls) * times)


def _enqueue(here: Scene, system: str, calls: list[str], times: int) -> None:
    command = [PYTHON, "-m", APP, str(times), *calls]
    subprocess.run(command, cwd=ROOT, env=here.environment(SYSTEM=system), check=True)


def _runs(here: Scene) -> list[tuple[float, float]]:
    return [(float(began), float(ended)) for began, ended in map(str.split, here.effects())]


def _measure_idle(result: Result, node: RabbitNode) -> None:
    result.note(idle={"postroom": rounded({"mb": _idle_memory(node, WORKER)})})


def _idle_memory(node: RabbitNode, command: str) -> float:
    with scene(node) as here:
        consumer = here.start("-m", *command.split(), SYSTEM="postroom")
        if not until(lambda: bool(serving_executors_of(consumer.pid)), TIMEOUT):
            raise RuntimeError(f"{command} does not start:\n{here.log()[-3000:]}")
        time.sleep(3)  # The memory is that of a worker whose start is over.
        return processes.pss_of_tree(consumer.pid)
