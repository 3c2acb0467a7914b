"""What a forecast finds, grouped by job, and how to fix it."""

from collections import Counter
from enum import StrEnum
from typing import Final

from msgspec import Struct, field

from postroom.base.formatting import truncate
from postroom.base.masking import job_secrets
from postroom.base.policy.checks import SEVERITY, Level
from postroom.base.text.shell import shell_command

MAX_FINDINGS: Final = 1000
"""Beyond so many findings, further ones are counted together under ``OTHER_JOBS``."""
OTHER_JOBS: Final = "(other jobs)"
MAX_ERROR_LENGTH: Final = 1000


class Work(StrEnum):
    """A kind of stored work. The value is its noun."""

    CALL = "waiting call"
    FLOW = "unfinished flow"
    SCHEDULE = "schedule"
    DEAD_LETTER = "dead letter"
    DEAD_FLOW = "dead flow"
    PAUSED_SCHEDULE = "paused schedule"

    @property
    def will_run(self) -> bool:
        """Whether workers run it without anybody's help."""
        return self in (Work.CALL, Work.FLOW, Work.SCHEDULE)


class Fault(StrEnum):
    JOB_GONE = "job-gone"
    WRONG_ARGUMENTS = "wrong-arguments"
    WRONG_COST = "wrong-cost"
    FLOW_CHANGED = "flow-changed"
    NOT_REPLAYED = "not-replayed"


class Obstacle(Struct, frozen=True):
    """What keeps this code from doing one piece of work. ``job`` is the name under which that is stored."""

    queue: str
    job: str
    fault: Fault
    error: str = ""
    step: str = ""
    is_function: bool = False
    """Whether ``job`` is the path of a function or a task, which has no option ``formerly``."""

    @classmethod
    def with_error(cls, queue: str, job: str, fault: Fault, error: str, step: str = "") -> Obstacle:
        """Call this in the context that has decoded the work, which knows the secrets to mask."""
        return cls(queue, job, fault, truncate(job_secrets.masked(error), MAX_ERROR_LENGTH), step)


class DeployFinding(Struct):
    """All work of one kind and one job that has the same fault. ``example`` is the id or the name of the first, and
    ``error`` is its error."""

    level: str
    job: str
    queue: str
    fault: Fault
    work: Work
    count: int
    step: str
    example: str
    error: str
    fix: str


class FormerName(Struct):
    """An entry of a job's ``formerly``. ``used_by`` counts the stored work that needs it, by its noun. With
    ``has_records``, results or the ids of ``once=True`` may be kept under the name. ``can_go`` is None if nothing
    needs it, but not everything could be read."""

    job: str
    name: str
    used_by: dict[str, int]
    has_records: bool
    can_go: bool | None


class Gap(Struct, frozen=True):
    """A sentence about work that could not be read."""

    level: str
    what: str


class Forecast(Struct):
    """The result of ``postroom check deploy``. ``checked`` counts all work that was tried."""

    checked: Counter[Work] = field(default_factory=Counter)
    gaps: list[Gap] = []
    former_names: list[FormerName] = []
    _findings: dict[tuple[object, ...], DeployFinding] = {}

    @property
    def findings(self) -> list[DeployFinding]:
        """The findings by job, the worst first."""
        return sorted(self._findings.values(), key=lambda each: (-SEVERITY.index(Level[each.level]), each.job))

    @property
    def level(self) -> Level:
        levels = [Level[finding.level] for finding in self._findings.values()] + [
            Level[gap.level] for gap in self.gaps
        ]
        return max(levels, key=SEVERITY.index, default=Level.OK)

    def add(self, work: Work, example: str, obstacle: Obstacle | None) -> None:
        """Counts one piece of work, and its obstacle if it has one."""
        self.checked[work] += 1
        if obstacle is None:
            return
        job = obstacle.job
        key: tuple[object, ...] = work, obstacle.fault, obstacle.queue, job, obstacle.step
        if key not in self._findings and len(self._findings) >= MAX_FINDINGS:
            job = OTHER_JOBS
            key = work, obstacle.fault
        if key not in self._findings:
            is_critical = work.will_run and obstacle.fault is not Fault.NOT_REPLAYED
            self._findings[key] = DeployFinding(
                level=(Level.CRITICAL if is_critical else Level.WARNING).name,
                job=job,
                queue=obstacle.queue,
                fault=obstacle.fault,
                work=work,
                count=0,
                step=obstacle.step,
                example=example,
                error=obstacle.error,
                fix=_fix(work, example, obstacle),
            )
        self._findings[key].count += 1

    def add_gap(self, level: Level, sentence: str) -> None:
        self.gaps.append(Gap(level.name, sentence))


def _fix(work: Work, example: str, obstacle: Obstacle) -> str:
    queue = obstacle.queue
    if obstacle.fault is Fault.FLOW_CHANGED:
        return (
            "If you have renamed the step's job, give it formerly=. Otherwise undo the change, or put it under "
            "run.patched, until these flows have ended."
        )
    if obstacle.fault is Fault.NOT_REPLAYED:
        return "Compare the code with the checkpoints: " + shell_command(t"postroom flows {queue} {example}")
    if obstacle.fault is Fault.JOB_GONE:
        advice = _advice_for_missing(obstacle)
    elif obstacle.fault is Fault.WRONG_COST:
        advice = "Change cost= or raise cost_rate= so that these fit, until they have run."
    elif obstacle.is_function:
        advice = "Let the function accept its old arguments too, until these have run."
    else:
        advice = "Give each new parameter a default, or increase version= and convert the old arguments in upgrade=."
    if work in (Work.SCHEDULE, Work.PAUSED_SCHEDULE):
        return f"{advice} Or set the schedule again, or delete it."
    if work in (Work.DEAD_LETTER, Work.DEAD_FLOW):
        return f"{advice} Or drop them, which you can list with: " + shell_command(t"postroom dead list {queue}")
    return advice


def _advice_for_missing(obstacle: Obstacle) -> str:
    if obstacle.is_function:
        return "Keep a function under this name until these have run."
    former_name = obstacle.job if obstacle.job == obstacle.queue else f"{obstacle.queue}/{obstacle.job}"
    return (
        f'If you have renamed or moved it, give it formerly="{former_name}". If you have deleted it, keep it until '
        "this work is done, or cancel the work."
    )
