"""The row ``values`` of the soak ``releases``: what a release has delivered faithfully, this source must too."""

import base64
import json
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from testbed.result import Result, progress
from testbed.scene import PRODUCT, ROOT, scene

PYTHON = ROOT / ".venv-values/bin/python"
APP = "soaks.apps.values.jobs"
WORKER = ("postroom", "worker", "--app", APP, "--until-empty", "--processes", "1")
PHASES = ((APP, "begin"), WORKER, (APP, "resume"), WORKER)
PHASE_TIMEOUT = 600.0
WAYS = ("argument", "result", "step")
FAULTS = ("newly_refused", "reply_refused", "arrives_differently", "wrong_result")
CHANGES = ("would be read as", "would change", "cannot be imported")
"""How a refusal says that the value would not arrive as it was sent."""
MIN_VALUES = 100
"""How many values each source must deliver in each way, since a broken release would excuse every refusal."""

Outline = dict[str, str]


@dataclass
class Outcomes:
    """What one source did. Samples are listed by name, and arrivals and errors by the job's id."""

    samples: dict[str, dict[str, Any]]
    arrivals: dict[str, Outline]
    errors: dict[str, str]
    log: str

    def refusal(self, job_id: str) -> str:
        logged = [line for line in self.log.splitlines() if f" {job_id} " in line]
        return self.errors.get(job_id) or next(reversed(logged), "it did not arrive, and no error says why")


def compare_values(releases: dict[str, Path], result: Result) -> None:
    """``releases`` has the folder of each release's source, and ends with the latest."""
    if not PYTHON.exists():
        raise SystemExit(f"{PYTHON} is missing. Run `make soak CASE=releases ROW=values`, which installs it.")
    sources = releases | {"this_source": PRODUCT}
    progress(f"sending the values on {', '.join(sources)}")
    with ThreadPoolExecutor() as pool:
        outcomes = dict(zip(sources, pool.map(_send_values, sources.values()), strict=True))
    *released, current = outcomes.values()
    result.note(values=len(current.samples))
    for source, outcome in outcomes.items():
        for way in WAYS:
            delivered = sum(job_id.endswith(f".{way}") for job_id in outcome.arrivals)
            result.at_least(f"{source}_{way}s_delivered", delivered, MIN_VALUES)
    failing: dict[str, set[str]] = {fault: set() for fault in FAULTS}
    for name, sample in current.samples.items():
        for way in WAYS:
            finding = find_fault(f"{name}.{way}", sample, released, current)
            if finding is not None:
                fault, explanation = finding
                failing[fault].add(name)
                progress(f"{fault}: {name}.{way}: {explanation[:400]}")
    for fault, names in failing.items():
        result.at_most(fault, len(names), 0)


def _send_values(source: Path) -> Outcomes:
    key = base64.urlsafe_b64encode(os.urandom(32)).decode()
    environment = {"PYTHONPATH": f"{source}{os.pathsep}{ROOT}", "POSTROOM_ENCRYPTION_KEYS": key}
    with scene("sqlite") as here:
        for seed, arguments in enumerate(PHASES):
            # The order of a set differs between the processes, as in production, but not between the sources.
            environment["PYTHONHASHSEED"] = str(seed)
            status = here.start_program(str(PYTHON), "-m", *arguments, **environment).wait(PHASE_TIMEOUT)
            if status != 0:
                raise RuntimeError(f"`{' '.join(arguments)}` failed on {source}:\n{here.log()[-6000:]}")
        notes = {name: dict(map(json.loads, here.effects(name))) for name in ("samples", "arrivals", "errors")}
        return Outcomes(**notes, log=here.log())


def find_fault(
    job_id: str, sample: dict[str, Any], released: list[Outcomes], current: Outcomes
) -> tuple[str, str] | None:
    """Returns one of ``FAULTS`` with its explanation, or None if this source has treated the value correctly."""
    arrived = current.arrivals.get(job_id)
    if arrived == sample["sent"]:
        return None
    if arrived is None:
        delivered = [release.arrivals[job_id] for release in released if job_id in release.arrivals]
        would_change = sample["is_misread"] or any(words in current.refusal(job_id) for words in CHANGES)
        if would_change and sample["sent"] not in delivered:
            return None
        if delivered:
            return "newly_refused", current.refusal(job_id)
        if sample["is_reply"]:
            return "reply_refused", current.refusal(job_id)
        return None
    if sample["is_misread"]:
        return "wrong_result", _describe_difference(sample["sent"], arrived)
    latest = released[-1].arrivals.get(job_id, {})
    faithful = {path: part for path, part in latest.items() if sample["sent"].get(path) == part}
    counterparts = {path: arrived.get(path, "missing") for path in faithful}
    if counterparts != faithful:
        return "arrives_differently", _describe_difference(faithful, counterparts)
    return None


def _describe_difference(expected: Outline, arrived: Outline) -> str:
    return "; ".join(
        f"{path} is {arrived.get(path, 'missing')} instead of {expected.get(path, 'missing')}"
        for path in expected | arrived
        if arrived.get(path) != expected.get(path)
    )
