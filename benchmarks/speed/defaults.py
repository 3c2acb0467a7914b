"""Compares systems that are started as their quick starts say, on one RabbitMQ, with a backlog of ordinary jobs.

A rate counts the jobs that end in the ten seconds after the first one has begun. Memory is the largest PSS of all
of a system's processes. ``postroom worker`` is also compared with the best fixed size within its ceiling.
"""

import subprocess
import sys
import time

from msgspec import Struct

from testbed import processes
from testbed.rabbit import RabbitNode, kill_group
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, scene, serving_executors_of, until
from testbed.waiting import PATIENCE

from .bench import PEERS_PYTHON, Figures, rounded

APP = "benchmarks.apps.defaults"
WORKER = f"postroom worker --app {APP}"
PROCESS_QUEUE = f"postroom process_queue --all --app {APP}"
PEERS = {
    "celery": f"celery -A {APP} worker",
    "dramatiq": f"dramatiq {APP}",
    "taskiq": f"taskiq worker {APP}:broker",
}
SHARE_OF_FIXED = 0.85


class Load(Struct):
    """``calls`` are the backlog. ``goal`` is the least ratio to the better of Celery and Dramatiq, and ``sizes`` are
    the fixed processes and threads that are tried."""

    calls: list[str]
    goal: float
    sizes: list[tuple[int, int]]


ROWS = {
    "waits": Load(["waits"] * 800, 1.5, [(1, 64), (2, 32)]),
    "awaits": Load(["awaits"] * 2800, 5.0, [(2, 128)]),
    "computes": Load(["computes"] * 400, 0.95, [(2, 1), (2, 2)]),
    "mixed": Load((["waits"] * 4 + ["computes"]) * 100, 1.0, [(2, 8), (2, 32)]),
    "idle": None,
}


def run(short: bool = False, row: str | None = None) -> Result:
    """The short form only runs ``postroom worker``, for three seconds."""
    result = Result("defaults")
    with RabbitNode() as node:
        for name, load in ROWS.items():
            if row not in (None, name):
                continue
            if load is None:
                _compare_idle(result, node)
            elif short:
                result.at_least(f"{name}_rate", _measure(node, WORKER, load.calls[:100], 3.0)["rate"], 1)
            else:
                _compare(result, node, name, load)
    return result


def _compare(result: Result, node: RabbitNode, name: str, load: Load) -> None:
    peers = {peer: command for peer, command in PEERS.items() if (peer, name) != ("celery", "awaits")}
    fixed = {
        f"fixed {count}x{threads}": f"{WORKER} --processes {count} --threads {threads}"
        for count, threads in load.sizes
    }
    measured = {}
    for contender, command in (peers | {"postroom": WORKER} | fixed).items():
        measured[contender] = rounded(_measure(node, command, load.calls, 10.0))
        progress(f"{name}: {contender} {measured[contender]}")
    result.note(**{name: measured})
    rates = {contender: figures["rate"] for contender, figures in measured.items()}
    ours = rates["postroom"]
    result.at_least(f"{name}_to_peers", ours / max(rates.get("celery", 0), rates["dramatiq"]), load.goal)
    result.at_least(f"{name}_to_best_fixed", ours / max(rates[size] for size in fixed), SHARE_OF_FIXED)
    if name == "awaits":
        result.at_least("awaits_to_taskiq", ours / rates["taskiq"], 1.0)


def _measure(node: RabbitNode, command: str, calls: list[str], seconds: float) -> Figures:
    system = command.split()[0]
    python = str(PEERS_PYTHON) if PEERS_PYTHON.exists() else sys.executable
    with scene(node) as here:
        subprocess.run([python, "-m", APP, *calls], cwd=ROOT, env=here.environment(SYSTEM=system), check=True)
        worker = here.start_program(python, "-m", *command.split(), SYSTEM=system)
        if not until(lambda: bool(here.effects()), PATIENCE):
            raise RuntimeError(f"{command} runs no job:\n{here.log()[-3000:]}")
        first, memory = min(began for began, _ in _runs(here)), 0.0
        while time.monotonic() < first + seconds:
            time.sleep(1)
            memory = max(memory, _memory(worker.pid))
        kill_group(worker)
        ends = [ended for _, ended in _runs(here) if ended <= first + seconds]
    elapsed = max(ends) - first if len(ends) == len(calls) else seconds
    return {"rate": len(ends) / elapsed, "mb": memory}


def _runs(here: Scene) -> list[tuple[float, float]]:
    return [(float(began), float(ended)) for began, ended in map(str.split, here.effects())]


def _memory(pid: int) -> float:
    return sum(map(processes.pss, processes.tree(pid)))


def _compare_idle(result: Result, node: RabbitNode) -> None:
    worker, process_queue = (_idle_memory(node, command) for command in (WORKER, PROCESS_QUEUE))
    result.note(idle={"postroom": rounded({"mb": worker}), "process_queue": rounded({"mb": process_queue})})
    result.at_most("idle_to_process_queue", worker / process_queue, 1.0)


def _idle_memory(node: RabbitNode, command: str) -> float:
    with scene(node) as here:
        consumer = here.start("-m", *command.split(), SYSTEM="postroom")
        if not until(lambda: bool(serving_executors_of(consumer.pid)), PATIENCE):
            raise RuntimeError(f"{command} does not start:\n{here.log()[-3000:]}")
        time.sleep(3)
        return _memory(consumer.pid)
