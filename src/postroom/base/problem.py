"""A problem, as brokers and checks report it, and as the dashboard, alerts and metrics show it."""

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from msgspec import Struct, field, structs

from .formatting import first_line, truncate
from .policy.checks import CheckState, Level
from .policy.error_groups import without_bury_prefix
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
    """Short sentences that say what is wrong, why, and what to do. The first is a headline that stands alone. They
    contain nothing from payloads."""
    remedy: str = field(default="", name="next")
    """The command that shows more or solves the problem."""
    queue: str = ""
    """The queue that is affected, if it is a single one."""
    error: str = ""
    """The most frequent error: its type, and its message without quoted texts, addresses and ids."""
    count: int = 0
    """The size of the problem, such as the number of dead letters or of waiting events. 0 if it has none."""
    since: float | None = None
    """When the problem began, in seconds since the epoch, if that is known."""
    private: str = ""
    """``what`` with the name of a key, if one is the cause. It is only for those who may see payloads."""
    errors: tuple[str, ...] = ()
    """Up to 20 different errors, written like ``error``, the most frequent first."""
    quiet: float = 0.0
    """For ``often-failing``, the seconds since the latest failure."""
    common: tuple[tuple[str, str], ...] = ()
    """What most of the affected events have in common, as pairs of a kind and a value. The kinds are ``name``,
    ``step``, ``release``, ``host``, ``consumer``, and ``occupied_by`` for the queue that occupies their pool."""
    queues: tuple[str, ...] = ()
    """The queues that are affected, the worst first, if one cause gives this problem to several."""

    @classmethod
    def of_queue(cls, queue: str, level: Level, state: CheckState, what: str, remedy: str, **more: Any) -> Problem:
        """Returns a problem whose subject is the one queue that it affects. ``more`` has further fields."""
        return cls(level, state, queue, what, remedy, queue, **more)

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

    def description(self, private: bool = False) -> str:
        """Returns ``what``. With ``private``, it includes the values from payloads."""
        if private and self.private:
            return self.private
        return self.what

    def sentence(self, private: bool = False) -> str:
        """Returns the description, followed by the error."""
        if not self.error:
            return self.description(private)
        label = "Most frequent error" if len(self.errors) > 1 else "Error"
        return f"{self.description(private)} {label}: {without_bury_prefix(self.error)}"

    def followed_by(self, sentence: str) -> Problem:
        """Returns a copy whose description ends with a further sentence."""
        private = self.private and f"{self.private} {sentence}"
        return structs.replace(self, what=f"{self.what} {sentence}", private=private)


def with_cause(sentences: str, cause: str) -> str:
    """Returns a description that ends with a text from elsewhere, such as the message of an exception."""
    return f"{sentences} Cause: {cause.rstrip('.')}."


def broker_problem(cause: str, subject: str = "broker") -> Problem:
    """Returns the problem of a broker that has raised an error."""
    description = with_cause("The broker cannot be used.", cause)
    return Problem(Level.CRITICAL, CheckState.NO_BROKER, subject, description, "postroom doctor")


def cannot_check(subject: str, description: str, remedy: str = "postroom doctor") -> Problem:
    """Returns the problem of a check that has no answer."""
    return Problem(Level.UNKNOWN, CheckState.CANNOT_CHECK, subject, description, remedy)


def with_errors(problem: Problem, errors: Mapping[str, int]) -> Problem:
    """Returns a copy of the problem with the most frequent errors in ``errors`` and ``error``. The argument maps each
    error's ``signature`` to its count."""
    headlines = tuple(headline(error) for error, _ in Counter(errors).most_common(MAX_ERRORS) if error)
    return structs.replace(problem, error=headlines[0] if headlines else "", errors=headlines)


def headline(error: str) -> str:
    """Returns as much of an error or a signature as a problem shows."""
    return truncate(first_line(error), MAX_HEADLINE_LENGTH)
