"""Plays and checks one round after the other."""

import contextlib
import shutil
import sys
import tempfile
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from soaks.seeds import Seeds
from testbed.cases import BROKERS
from testbed.result import Result, progress
from testbed.scene import PRODUCT

from . import checker
from .checker import Outcome
from .plan import Plan, draw, short_plan
from .play import Servers, Stage

SECONDS = 600.0
SHOWN = 2


def run(
    broker: str | None = None, short: bool = False, seed: int | None = None, seconds: float | None = None
) -> Result:
    """Plays a round for each of the ``Seeds``, on one ``broker`` or on all. The short form judges no times."""
    seeds = Seeds(short, seed, seconds, SECONDS)
    brokers = BROKERS if broker is None else (broker,)
    worst: dict[str, float] = {}
    rounds = jobs = 0
    with Servers() as servers:
        for plan in map(short_plan if short else draw, seeds):
            folder = Path(tempfile.mkdtemp(prefix=f"postroom-calm-{plan.seed}-"))
            try:
                outcomes = play(plan, brokers, servers, folder)
            except Exception:  # noqa: BLE001 - it is reported, and counts as a failure
                progress(f"seed {plan.seed}: {plan}")
                violations = {"not played": [traceback.format_exc()]}
            else:
                progress(f"seed {plan.seed}: {plan}: {_describe(plan, outcomes)}")
                violations = checker.check(plan, outcomes, judge_times=not short)
                rounds += 1
                jobs += len(plan.warm_up) + len(plan.work)
                for name, figure, value, _ in checker.measure(plan, outcomes):
                    key = f"{name}_{figure}"
                    worst[key] = max(worst.get(key, 0.0), round(value, 2))
            if violations:
                seeds.failed[plan.seed] = list(violations)
                _report(plan, violations, folder)
            else:
                shutil.rmtree(folder)
    result = Result("calm" if broker is None else f"calm-{broker}")
    result.note(product=str(PRODUCT), first_seed=seeds.first, jobs=jobs, worst=worst, failed_seeds=seeds.failed)
    result.at_least("rounds", rounds, 1)
    result.at_most("failed_rounds", len(seeds.failed), 0)
    return result


def play(plan: Plan, brokers: tuple[str, ...], servers: Servers, folder: Path) -> dict[str, Outcome]:
    """Begins each phase on all brokers at once, so that the machine's load is the same for them."""
    with ThreadPoolExecutor(len(brokers)) as pool, contextlib.ExitStack() as stack:
        stages = [stack.enter_context(Stage(plan, broker, folder / broker)) for broker in brokers]
        for stage in stages:
            stage.set_up(servers)
        list(pool.map(Stage.warm_up, stages))
        list(pool.map(Stage.work, stages))
        return dict(zip(brokers, pool.map(Stage.stop, stages), strict=True))


def _describe(plan: Plan, outcomes: dict[str, Outcome]) -> str:
    parts = [f"{broker} {outcome.seconds:.1f} s" for broker, outcome in outcomes.items()]
    if "rabbitmq" in outcomes:
        parts.append(f"{outcomes['rabbitmq'].deliveries / len(plan.work):.2f} deliveries a job")
    return ", ".join(parts)


def _report(plan: Plan, violations: dict[str, list[str]], folder: Path) -> None:
    for rule, texts in violations.items():
        print(f"  FAILED: {rule} ({len(texts)})", *texts[:SHOWN], sep="\n    ", file=sys.stderr)
    print(f"  Logs: {folder}. Repeat: make soak CASE=calm SEED={plan.seed}", file=sys.stderr, flush=True)
