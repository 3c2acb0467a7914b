"""The jobs of each release, and the calls that they get."""

from enum import StrEnum, auto
from typing import Any

from msgspec import Struct

from postroom.core.queues.option_table import OPTIONS
from testbed.option_examples import EXAMPLES, INSEPARABLE, OTHER_EXAMPLES, PREREQUISITES

STAGES = ("removed", "added", "changed", "rolled back")
"""The releases go through these stages in a cycle, so release 0 has none of the options."""

REFUSED_BY_RABBITMQ = {"fair_by", "priorities", "keep", "debounce", "debounce_max"}
WORKERS = 2
BURIAL_REASON = "the next release mends this call"
IMPORT_ERROR = "this release cannot be imported"


class Kind(StrEnum):
    READY = auto()
    DELAYED = auto()
    RETRYING = auto()
    """It is retried for as long as its publisher's release runs it."""
    DEAD = auto()
    """Its publisher's release buries it, and it is requeued after the deploy."""
    LONG = auto()
    """It runs until the deploy, so calls that share its limit or key stay ready."""
    PROBE = auto()
    """It is enqueued when both workers have the release, and measures order and limits."""


class Call(Struct, frozen=True):
    """``release`` is that of the publisher. ``task`` and ``tenant`` are the keys that the examples name."""

    number: int
    job: str
    kind: Kind
    release: int
    task: str
    tenant: str


class Attempt(Struct, frozen=True):
    number: int
    release: int
    began: float
    ended: float
    succeeded: bool


def stage_of(release: int) -> str:
    return STAGES[release % len(STAGES)]


def jobs_of(release: int, *, is_rabbitmq: bool) -> dict[str, dict[str, Any]]:
    """Returns the options of each job. An option that needs others has two jobs: ``NAME`` always has the others, and
    ``NAME.together`` gains and loses them with the option."""
    stage = stage_of(release)
    values = OTHER_EXAMPLES if stage == "changed" else EXAMPLES
    jobs = {}
    for name in OPTIONS:
        if is_rabbitmq and name in REFUSED_BY_RABBITMQ:
            continue
        prerequisites = {other: EXAMPLES[other] for other in PREREQUISITES.get(name, ())}
        options = {}
        if stage != "removed":
            options = {**prerequisites, name: values[name]}
        if name in INSEPARABLE:
            jobs[name] = options
            continue
        jobs[name] = {**prerequisites, **options}
        if prerequisites:
            jobs[f"{name}.together"] = options
    return jobs
