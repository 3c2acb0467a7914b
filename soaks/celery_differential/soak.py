"""Plays and checks one round after the other."""

import shutil
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from pathlib import Path

from msgspec.structs import replace

from soaks.seeds import Seeds
from testbed.rabbit import RabbitNode
from testbed.result import Result, progress
from testbed.scene import PRODUCT

from . import checker
from .allowed import rule_for
from .play import NotPlayed, Servers, on_celery, on_postroom
from .programs import ONLY_ON_POSTROOM, Plan, draw

SECONDS = 300.0
REPLAYS = 2


def run(
    broker: str = "sqlite",
    short: bool = False,
    seed: int | None = None,
    seconds: float | None = None,
    rabbit: RabbitNode | None = None,
) -> Result:
    """Plays a round for each of the ``Seeds``. ``broker`` is Postroom's."""
    seeds = Seeds(short, seed, seconds, SECONDS)
    counts: Counter[str] = Counter()
    allowed: Counter[str] = Counter()
    with Servers(rabbit) as servers:
        for plan in (draw(each, broker) for each in seeds):
            progress(f"seed {plan.seed}: {len(plan.programs)} programs, with the result backend {plan.backend}")
            counts.update(rounds=1, programs=len(plan.programs))
            logs = Path(tempfile.mkdtemp(prefix=f"postroom-differential-{plan.seed}-"))
            try:
                failures = _round(plan, broker, servers, logs, counts, allowed)
            except NotPlayed as error:
                failures = [f"not played: {error}"]
            if failures:
                seeds.failed[plan.seed] = failures
                command = f"make soak CASE=celery-differential BROKER={broker} SEED={plan.seed}"
                progress(f"FAILED: {', '.join(failures)}. Logs: {logs}. Repeat: {command}")
            else:
                shutil.rmtree(logs)
    result = Result(f"celery-differential-{broker}")
    result.note(product=str(PRODUCT), celery=version("celery"), first_seed=seeds.first, **counts)
    result.note(allowed=dict(allowed), failed_seeds=seeds.failed)
    result.at_least("share_compared", counts["compared"] / counts["programs"], 0.8)
    result.at_most("failed_rounds", len(seeds.failed), 0)
    return result


def _round(
    plan: Plan, broker: str, servers: Servers, logs: Path, counts: Counter[str], allowed: Counter[str]
) -> list[str]:
    """Plays a round, describes the programs that fail, and returns the endings of their subjects.

    Celery's pool has races of its own, such as handing a task to a process that is exiting. So programs that differ
    are replayed on Celery's worker. They are never replayed on Postroom, whose races must not be hidden.
    """
    pending = [program for program in plan.programs if program.subject.ending not in ONLY_ON_POSTROOM]
    with ThreadPoolExecutor(1) as thread:
        beside = thread.submit(on_celery, replace(plan, programs=pending), servers, logs / "celery")
        postroom = on_postroom(plan, broker, servers, logs / "postroom")
        celery = beside.result()
    ours = {program.name: checker.facts_of(program, postroom) for program in plan.programs}
    pending = [program for program in pending if not checker.began_too_late(program, ours[program.name])]
    counts["compared"] += len(pending)
    unexplained: dict[str, list[str]] = {}
    for replay in range(REPLAYS + 1):
        if replay and pending:
            for program in pending:
                progress(f"replaying {program.subject.ending} on Celery's worker: {unexplained[program.name][0]}")
            counts["replayed_on_celery"] += len(pending)
            celery = on_celery(replace(plan, programs=pending), servers, logs / f"celery-{replay}")
        for program in pending:
            found = checker.differences(checker.facts_of(program, celery), ours[program.name])
            rules = {difference: rule_for(program, difference) for difference in found}
            unexplained[program.name] = [str(difference) for difference, rule in rules.items() if rule is None]
            if not unexplained[program.name]:
                allowed.update(set(filter(None, rules.values())))
        pending = [program for program in pending if unexplained[program.name]]
    failures = []
    for program in plan.programs:
        wrong = checker.wrong_endings(program, plan.backend, ours[program.name])
        if lines := [*wrong, *unexplained.get(program.name, ())]:
            progress("\n    ".join([str(program.canvas), *lines]))
            failures.append(program.subject.ending)
    return sorted(failures)
