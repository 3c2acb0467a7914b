"""A model of what becomes of jobs and writes. It knows neither Postroom nor SQLAlchemy.

R1  A job that is enqueued in a session's transaction, also before the first write, exists once if that commits. It
    never exists if that or the job's savepoint rolls back, unless R2 has made it durable before.
R2  When a response starts, and before each chunk, every job so far is durable, unless its session has uncommitted
    writes. Then it later exists exactly if those do. A read is no write. If a job cannot be stored, the client gets
    no success status, or no further chunk. A transaction that a stream has begun explicitly keeps its jobs.
R3  A session that is closed without changes publishes its jobs. One that is closed with uncommitted changes, or by an
    exception before its first commit, discards them with a warning that names them. In Flask, a status from 400 on
    counts as an exception. No job is missing without a rollback, an exception or such a warning.
R4  A background task joins the request's session only if that has uncommitted writes, or if the task has used it.
    Otherwise its job is durable when the enqueue returns.
R5  No event sees the scoped session of an earlier event, its ``info``, its uncommitted writes or its jobs. A
    long-lived session is rolled back when the event that began its transaction fails.
"""

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, auto


class Fate(Enum):
    HELD = auto()
    PUBLISHED = auto()
    COMMITTED = auto()  # with writes, so that not even an outage excuses its absence
    ROLLED_BACK = auto()
    DISCARDED = auto()
    OPEN = auto()  # the rules allow both


@dataclass
class Stored:
    """What other connections see, and therefore what survives a kill."""

    jobs: Counter[str]
    writes: set[str]


@dataclass
class Level:
    """A transaction or a savepoint."""

    jobs: list[str] = field(default_factory=list)
    writes: list[str] = field(default_factory=list)


class Model:
    def __init__(self) -> None:
        self.fates: dict[str, Fate] = {}
        self.writes: set[str] = set()
        self.problems: list[str] = []

    def having(self, *fates: Fate) -> list[str]:
        return [job for job, fate in self.fates.items() if fate in fates]

    def expect_durable(self, stored: Stored, rule: str, when: str) -> None:
        for job in self.having(Fate.PUBLISHED, Fate.COMMITTED):
            if not stored.jobs[job]:
                self.problems.append(f"{rule}: a job is not durable {when} ({job})")
        for job in self.having(Fate.HELD):
            if stored.jobs[job]:
                self.problems.append(f"R1: a job exists before its transaction has committed ({job})")

    def expect_at_end(self, stored: Stored, warned: set[str], excused: bool = False) -> None:
        """``warned`` are the jobs that a warning names. ``excused``: an outage has caused an exception."""
        for job, fate in self.fates.items():
            copies, problem = stored.jobs[job], ""
            if copies > 1:
                problem = f"R1: a job exists {copies} times"
            elif copies and fate is Fate.ROLLED_BACK:
                problem = "R1: a job exists although it was rolled back"
            elif copies and fate is Fate.DISCARDED:
                problem = "R3: a job exists although its session has failed or lost its changes"
            elif not copies and fate is Fate.COMMITTED:
                problem = "R1: a job is missing although its transaction has committed"
            elif not copies and fate is Fate.PUBLISHED and not excused:
                problem = f"R3: a job is lost, {'with' if job in warned else 'without'} a warning"
            elif fate is Fate.DISCARDED and job not in warned and not excused:
                problem = "R3: a job is discarded without a warning"
            if problem:
                self.problems.append(f"{problem} ({job})")
        self.problems += [f"a write is stored that was not committed ({its})" for its in stored.writes - self.writes]
        self.problems += [f"a committed write is missing ({its})" for its in self.writes - stored.writes]


class ModelSession:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.levels = [Level()]
        self.has_committed = False
        self.is_begun_by_stream = False

    @property
    def jobs(self) -> list[str]:
        return [job for level in self.levels for job in level.jobs if self.model.fates[job] is Fate.HELD]

    @property
    def writes(self) -> list[str]:
        return [write for level in self.levels for write in level.writes]

    def enqueue(self, job: str) -> None:
        self.model.fates[job] = Fate.HELD
        self.levels[-1].jobs.append(job)

    def write(self, name: str) -> None:
        self.levels[-1].writes.append(name)

    def begin_savepoint(self) -> None:
        self.levels.append(Level())

    def release_savepoint(self) -> None:
        level = self.levels.pop()
        self.levels[-1].jobs += level.jobs
        self.levels[-1].writes += level.writes

    def roll_back_savepoint(self) -> None:
        self.decide([job for job in self.jobs if job in self.levels[-1].jobs], Fate.ROLLED_BACK)
        self.levels.pop()

    def commit(self) -> None:
        self.model.writes.update(self.writes)
        self.has_committed = True
        self._end(Fate.COMMITTED if self.writes else Fate.PUBLISHED)

    def roll_back(self) -> None:
        self._end(Fate.ROLLED_BACK)

    def close(self, failed: bool) -> None:
        self._end(Fate.DISCARDED if self.writes or (failed and not self.has_committed) else Fate.PUBLISHED)

    def respond(self) -> None:
        if not (self.writes or self.is_begun_by_stream):
            self.decide(self.jobs, Fate.PUBLISHED)

    def decide(self, jobs: list[str], fate: Fate) -> None:
        self.model.fates.update(dict.fromkeys(jobs, fate))

    def _end(self, fate: Fate) -> None:
        self.decide(self.jobs, fate)
        self.levels, self.is_begun_by_stream = [Level()], False
