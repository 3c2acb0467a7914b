"""Plays and checks one round after the other."""

import shutil
import sys
import tempfile
import traceback
from collections import Counter
from pathlib import Path

import postroom
from soaks.seeds import Seeds
from testbed.result import Result, progress

from . import checker, faults, report
from .history import Began, Held, LimitSet, Publish, Removed, Retried, StepBegan, Ticked
from .plan import Plan, draw
from .play import play
from .stage import Servers, Stage

SECONDS = 300.0


def plan_of(seed: int, broker: str, framework: str | None = None) -> Plan:
    plan = draw(seed, broker, framework)
    plan.steps = faults.draw(plan)
    return plan


def run(
    broker: str = "sqlite",
    short: bool = False,
    seed: int | None = None,
    seconds: float | None = None,
    framework: str | None = None,
) -> Result:
    """Plays a round for each of the ``Seeds``. Without a ``framework``, each seed draws one."""
    seeds = Seeds(short, seed, seconds, SECONDS)
    counts: Counter[str] = Counter()
    caused: Counter[str] = Counter()
    with Servers() as servers:
        for plan in (plan_of(each, broker, framework) for each in seeds):
            if missing := servers.missing(plan):
                progress(f"seed {plan.seed} is skipped: {' and '.join(missing)} must be installed")
                counts["skipped"] += 1
            else:
                caused.update(step.fault for step in plan.steps)
                if broken := _round(plan, servers, counts):
                    seeds.failed[plan.seed] = broken
    result = Result(f"chaos-{broker}")
    result.note(product=str(Path(postroom.__file__).parent), first_seed=seeds.first, **counts)
    result.note(faults=dict(caused), failed_seeds=seeds.failed)
    result.at_least("rounds", counts["rounds"], 1)
    result.at_most("failed_rounds", len(seeds.failed), 0)
    return result


def _round(plan: Plan, servers: Servers, counts: Counter[str]) -> list[str]:
    """Plays and checks a round, and returns the rules that it has broken. Its folder is kept unless it has passed."""
    queues = " ".join(workload.queue for workload in plan.workloads) + " flows" * bool(plan.flows)
    queues += " schedule" * bool(plan.every) + " removals" * any(workload.removals for workload in plan.workloads)
    queues += " streams" * plan.streams
    queues += " @job" * any(workload.is_job for workload in plan.workloads)
    queues += " shared" * any(workload.is_shared for workload in plan.workloads)
    queues += " awaited" * any(workload.awaited for workload in plan.workloads)
    progress(
        f"seed {plan.seed}, {plan.framework}: {queues}; {' '.join(step.fault for step in plan.steps) or 'no fault'}"
    )
    folder = Path(tempfile.mkdtemp(prefix=f"postroom-chaos-{plan.seed}-"))
    counts["rounds"] += 1
    try:
        stage = Stage(plan, servers, folder)
        records = play(stage, faults.FAULTS, folder)
    except Exception:  # noqa: BLE001 - it is reported, and counts as a failure
        traceback.print_exc()
        progress(f"FAILED: seed {plan.seed} could not be played. Logs: {folder}. Repeat: {report.command(plan)}")
        servers.close()  # a fault may have left one broken
        return ["not played"]
    counts.update(stage.counts)
    counts["events"] += sum(isinstance(each, Publish) for each in records)
    counts["runs"] += sum(isinstance(each, Began) for each in records)
    counts["flows"] += sum(isinstance(each, Publish) and bool(each.operations) for each in records)
    counts["steps"] += sum(isinstance(each, StepBegan) for each in records)
    counts["retries"] += sum(isinstance(each, Retried) for each in records)
    counts["removed"] += sum(each.count for each in records if isinstance(each, Removed))
    counts["complete_erasures"] += sum(isinstance(each, Removed) and each.complete for each in records)
    counts["holds"] += sum(isinstance(each, Held) for each in records)
    counts["limit_changes"] += sum(isinstance(each, LimitSet) for each in records)
    counts["ticks"] += sum(isinstance(each, Ticked) for each in records)
    counts["outputs"] += len(records[-1].outputs)
    violations = checker.check(plan, records)
    if violations:
        print(report.failure(plan, records, violations, folder), file=sys.stderr, flush=True)
    else:
        shutil.rmtree(folder)
    return sorted({violation.rule for violation in violations})
