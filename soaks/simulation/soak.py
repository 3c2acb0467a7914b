"""Plays and checks one simulated round after the other."""

import contextlib
import importlib
import shutil
import sys
import tempfile
import time
import zlib
from collections import Counter
from functools import partial
from pathlib import Path

import msgspec
from msgspec import Struct

from soaks.chaos import checker, history, report
from soaks.chaos.history import Began, Fault, Publish, StepBegan
from soaks.chaos.plan import Plan
from soaks.chaos.play import play
from soaks.seeds import Seeds
from testbed.result import Result
from testbed.simulator.kernel import BOOT
from testbed.simulator.machine import Machine, SimulationError, simulate

from . import diagnosis
from .faults import FAULTS
from .plan import draw
from .stage import SimulatedStage

SECONDS = 60.0
PRELOADED = (
    *("celery.app.trace", "celery.app.amqp", "celery.app.task", "celery.backends.base", "postroom.celery.worker"),
    *("postroom.celery.lifecycle", "postroom.cli.dead", "postroom.cli.search", "postroom.cli.erase"),
)
"""Modules that rounds would otherwise import again and again."""


class Outcome(Struct):
    """``broken`` names the rules that a round has broken, and ``report`` says how. ``trace`` is a checksum of its
    history and of every step of every thread."""

    broken: list[str]
    report: str
    counts: Counter[str] = {}
    trace: int = 0


def run(short: bool = False, seed: int | None = None, seconds: float | None = None) -> Result:
    """Plays a round for each of the ``Seeds``."""
    seeds = Seeds(short, seed, seconds, SECONDS)
    began = time.monotonic()
    counts: Counter[str] = Counter()
    for each in seeds:
        outcome = play_round(draw(each))
        counts.update(outcome.counts, rounds=1)
        if outcome.broken:
            print(outcome.report, file=sys.stderr, flush=True)
            seeds.failed[each] = outcome.broken
    minutes = (time.monotonic() - began) / 60
    result = Result("simulation")
    result.note(first_seed=seeds.first, **counts, faults_a_minute=round(counts["faults"] / minutes))
    result.note(last_trace=outcome.trace, failed_seeds=seeds.failed)
    result.at_most("failed_rounds", len(seeds.failed), 0)
    return result


def play_round(plan: Plan) -> Outcome:
    """Plays and checks a round. The folder with its history and its log is kept unless it has passed."""
    for name in PRELOADED:
        with contextlib.suppress(ImportError):  # only rounds with tasks need Celery
            importlib.import_module(name)
    folder = Path(tempfile.mkdtemp(prefix=f"postroom-simulation-{plan.seed}-"))
    try:
        outcome = simulate(partial(_play, plan, folder), plan.seed)
        if wrong := simulate(partial(diagnosis.first_violation, plan.seed, folder), plan.seed):
            outcome.broken.append(diagnosis.RULE)
            outcome.report += f"\nFAILED: {diagnosis.RULE}: {wrong}\n  repeat: {report.command(plan)}"
    except SimulationError as error:
        return Outcome(["not played"], f"FAILED: {error}\n  repeat: {report.command(plan)}\n  history: {folder}")
    if not outcome.broken:
        shutil.rmtree(folder)
    return outcome


def _play(plan: Plan, folder: Path, machine: Machine) -> Outcome:
    kernel = machine.kernel
    records = play(SimulatedStage(plan, machine, folder), FAULTS, folder)
    counts = Counter(
        virtual_seconds=round(kernel.now - BOOT),
        events=sum(isinstance(each, Publish) for each in records),
        runs=sum(isinstance(each, Began | StepBegan) for each in records),
        faults=len(plan.steps),
        crashes_by_events=sum(isinstance(each, Fault) and each.name == history.CRASH for each in records),
    )
    trace = zlib.crc32(msgspec.json.encode(records, order="deterministic"), kernel.digest)
    if not (violations := checker.check(plan, records)):
        return Outcome([], "", counts, trace)
    (folder / "log").write_text("\n".join(kernel.lines))
    broken = sorted({violation.rule for violation in violations})
    return Outcome(broken, report.failure(plan, records, violations, folder), counts, trace)
