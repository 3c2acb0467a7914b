"""A model of what becomes of jobs and writes. It knows neither Postroom nor SQLAlchemy.

R1  A job that is enqueued in a session's transaction, also before the first write, exists once if that commits. It
    never exists if that or the job's savepoint rolls back, unless R2 has made it durable before.
R2  When a response starts, and before each chunk, every job so far is durable, unless its session has uncommitted
    writes. Then it later exists exactly if those do. A read is no write. If a job cannot be stored, the client gets
    no success status, or no further chunk. A transaction that a stream has begun explicitly keeps its jobs.
R3  A session that is closed without changes publishes its jobs, also after an exception. One that is closed with
    uncommitted changes discards them with a warning that names them. No job is missing without a rollback or such a
    warning.
R4  A background task joins the request's session only if that has uncommitted writes, or if the task has used it.
    Otherwise its job is durable when the enqueue returns.
R5  No event sees the scoped session of an earlier event, its ``info``, its uncommitted writes or its jobs. A
    long-lived session is rolled back when the event that began its transaction fails. An event that returns with
    uncommitted writes fails.
"""

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, auto


class JobState(Enum):
    """The expected state of a job."""

    HELD = auto()
    PUBLISHED = auto()
    COMMITTED = auto()  # with writes, so that not even an outage excuses its absence
    ROLLED_BACK = auto()
    DISCARDED = auto()
    OPEN = auto()  # the rules allow both


@dataclass
class Stored:
    """The jobs and writes that other connections see, and that therefore survive a kill."""

    jobs: Counter[str]
    writes: set[str]


@dataclass
class Level:
    """A transaction or a savepoint."""

    jobs: list[str] = field(default_factory=list)
    writes: list[str] = field(default_factory=list)


class Model:
    """The expected jobs and writes. ``problems`` collects the differences from what is stored."""

    def __init__(self) -> None:
        self.states: dict[str, JobState] = {}
        self.writes: set[str] = set()
        self.problems: list[str] = []

    def jobs_in(self, *states: JobState) -> list[str]:
        return [job for job, state in self.states.items() if state in states]

    def expect_durable(self, stored: Stored, rule: str, moment: str) -> None:
        """Checks that every published or committed job is stored, and that no held job is."""
        for job in self.jobs_in(JobState.PUBLISHED, JobState.COMMITTED):
            if not stored.jobs[job]:
                self.problems.append(f"{rule}: a job is not durable {moment} ({job})")
        for job in self.jobs_in(JobState.HELD):
            if stored.jobs[job]:
                self.problems.append(f"R1: a job exists before its transaction has committed ({job})")

    def expect_at_end(self, stored: Stored, warned_jobs: set[str], *, excused: bool = False) -> None:
        """Compares the stored jobs and writes with the model after all sessions have ended.

        ``warned_jobs`` are those that a warning names. Pass ``excused`` if an outage has caused an exception,
        which allows published jobs and warnings to be missing.
        """
        for job, state in self.states.items():
            copies, problem = stored.jobs[job], ""
            if copies > 1:
                problem = f"R1: a job exists {copies} times"
            elif copies and state is JobState.ROLLED_BACK:
                problem = "R1: a job exists although it was rolled back"
            elif copies and state is JobState.DISCARDED:
                problem = "R3: a job exists although its session has lost its changes"
            elif not copies and state is JobState.COMMITTED:
                problem = "R1: a job is missing although its transaction has committed"
            elif not copies and state is JobState.PUBLISHED and not excused:
                problem = f"R3: a job is lost, {'with' if job in warned_jobs else 'without'} a warning"
            elif state is JobState.DISCARDED and job not in warned_jobs and not excused:
                problem = "R3: a job is discarded without a warning"
            if problem:
                self.problems.append(f"{problem} ({job})")
        self.problems += [
            f"a write is stored that was not committed ({name})" for name in stored.writes - self.writes
        ]
        self.problems += [f"a committed write is missing ({name})" for name in self.writes - stored.writes]


class ModelSession:
    """Applies the rules to the jobs and writes of one session."""

    def __init__(self, model: Model) -> None:
        self.model = model
        self.levels = [Level()]
        self.is_begun_by_stream = False

    @property
    def jobs(self) -> list[str]:
        return [job for level in self.levels for job in level.jobs if self.model.states[job] is JobState.HELD]

    @property
    def writes(self) -> list[str]:
        return [write for level in self.levels for write in level.writes]

    def enqueue(self, job: str) -> None:
        self.model.states[job] = JobState.HELD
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
        self.set_state([job for job in self.jobs if job in self.levels[-1].jobs], JobState.ROLLED_BACK)
        self.levels.pop()

    def commit(self) -> None:
        self.model.writes.update(self.writes)
        self._end(JobState.COMMITTED if self.writes else JobState.PUBLISHED)

    def roll_back(self) -> None:
        self._end(JobState.ROLLED_BACK)

    def close(self) -> None:
        self._end(JobState.DISCARDED if self.writes else JobState.PUBLISHED)

    def respond(self) -> None:
        """Applies R2 at the start of a response or before a chunk."""
        if not (self.writes or self.is_begun_by_stream):
            self.set_state(self.jobs, JobState.PUBLISHED)

    def set_state(self, jobs: list[str], state: JobState) -> None:
        self.model.states.update(dict.fromkeys(jobs, state))

    def _end(self, state: JobState) -> None:
        self.set_state(self.jobs, state)
        self.levels, self.is_begun_by_stream = [Level()], False
