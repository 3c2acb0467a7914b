"""A problem, as brokers and checks report it, and as the dashboard, alerts and metrics show it."""

from collections import Counter
from collections.abc import Mapping
from typing import Final

from msgspec import Struct, field, structs

from .formatting import first_line, truncate
from .policy.checks import CheckState, Level
from .policy.failures import MAX_ERRORS
from .state_table import QUEUE, STATES

BACKLOGS: Final = frozenset({CheckState.BACKLOG_BURST, CheckState.BACKLOG_STEADY})

MAX_HEADLINE_LENGTH: Final = 300


class Problem(Struct, frozen=True):
    """Something that is wrong now. Its texts may come from users, so escape them wherever you write them.

    ``postroom check`` also lists the subjects that are fine, with the level ``OK``."""

    level: Level
    state: CheckState
    """The kind of problem. ``postroom help STATE`` explains it."""
    subject: str
    """The name of a queue, or words such as ``outbox of default``. It stays the same while the problem lasts."""
    what: str
    """One sentence with the cause, without a full stop. It contains nothing from payloads."""
    remedy: str = field(default="", name="next")
    """The command that shows more or solves the problem. A consumer of release 0.3 reads it as ``next``."""
    queue: str = ""
    """The queue that is affected, if it is a single one."""
    error: str = ""
    """The most frequent error: its type, and its message without quoted texts, addresses and ids."""
    count: int = 0
    """The size of the problem, such as the number of dead letters or of waiting events. 0 if it has none."""
    since: float | None = None
    """When the problem began, in seconds since the epoch, if that is known."""
    private: str = ""
    """A further sentence with values from payloads, only for those who may see payloads."""
    errors: tuple[str, ...] = ()
    """Up to 20 different errors, written like ``error``, the most frequent first."""
    quiet: float = 0.0
    """For ``often-failing``, the seconds since the latest failure."""
    common: tuple[tuple[str, str], ...] = ()
    """What most of the affected events have in common, as pairs of a kind and a value. The kinds are ``name``,
    ``step``, ``release``, ``host``, ``consumer``, and ``occupied_by`` for the queue that occupies their pool."""
    queues: tuple[str, ...] = ()
    """The queues that are affected, the worst first, if one cause gives this problem to several."""

    @property
    def key(self) -> str:
        """Identifies the problem while it lasts, although its numbers and its level change."""
        kind = "backlog" if self.state in BACKLOGS else self.state.value
        return f"{self.subject} {kind}"

    @property
    def alerts(self) -> bool:
        """Whether the problem sends an alert if it lasts."""
        return STATES[self.state].confirmations is not None

    @property
    def path(self) -> str:
        """The page that shows more, relative to the dashboard's first page."""
        page = STATES[self.state].page
        if page is None or not page.is_primary:
            page = QUEUE
        return page.path(self.queue).partition("#")[0]

    def sentence(self, private: bool = False) -> str:
        """Returns ``what`` with the error. With ``private``, it includes the values from payloads."""
        clauses = [self.what]
        if private:
            clauses.append(self.private)
        if self.error:
            label = "most frequent error" if len(self.errors) > 1 else "error"
            clauses.append(f"{label}: {self.error}")
        return "; ".join(clause for clause in clauses if clause)


def with_errors(problem: Problem, errors: Mapping[str, int]) -> Problem:
    """Returns a copy of the problem with the most frequent errors in ``errors`` and ``error``. The argument maps each
    error's ``signature`` to its count."""
    headlines = tuple(headline(error) for error, _ in Counter(errors).most_common(MAX_ERRORS) if error)
    return structs.replace(problem, error=headlines[0] if headlines else "", errors=headlines)


def headline(error: str) -> str:
    """Returns as much of an error or a signature as a problem shows."""
    return truncate(first_line(error), MAX_HEADLINE_LENGTH)
