"""Finds out which checkpoints a flow's code still uses, without running or storing anything.

After a deploy, a replay may meet a new step where an earlier run has finished another. Whether the step was added or
replaces the other shows only later in the function. So the function is replayed with guesses for the results of new
steps, and the old step counts as kept if any of the guesses leads to it.
"""

from collections.abc import Iterator, Sequence
from inspect import unwrap
from types import FunctionType, NoneType
from typing import Any, Final, NoReturn, Self, cast

from postroom.base.wire.steps import StepReport
from postroom.extend import Attempt
from postroom.extensions.results.results import ResultRow
from postroom.extensions.results.states import StepState

from .definition import Definition, StepOptions
from .execution import Execution, Pause
from .fingerprint import details_in
from .functions import mentioned_in
from .history import LenientHistory
from .journal import Journal, LeaveFunction
from .lingering import Operation
from .lost_result import USES
from .step_call import StepCall
from .step_keys import Step
from .steps import ParallelItems

MAX_GUESSES: Final = 1000
"""How many new steps and sleeps a lookahead passes in a row. A guess may keep a loop from ending."""
MAX_USES: Final = 100_000
"""How often the function may use a guess, for the same reason."""

_GUESSED: Final = ResultRow("", 0, StepState.DONE, "", b"null", 0.0)


def lookaheads(definition: Definition, attempt: Attempt, journal: Journal) -> Iterator[Lookahead]:
    """Yields the replays that the caller must run, one after the other. Afterwards the journal's history starts from
    the top, and knows its ``still_called``. Raises FlowChanged if a sleep would be cut short."""
    history = journal.history.from_the_top()
    unreached = {row.step: row for row in history.unvisited_steps}
    has_answer = False
    for guess in (Guess(is_true=True), Guess(is_true=False), None):
        lookahead = Lookahead(definition, attempt, journal, guess)
        yield lookahead
        if lookahead.shortened_sleep is not None:
            history.refuse_shifted(lookahead.shortened_sleep)
        has_answer |= not lookahead.has_raised
        unreached = {row.step: row for row in lookahead.unvisited_steps if row.step in unreached}
        if not unreached or not lookahead.has_guessed:
            break
    if not has_answer:  # The function cannot work with a guess, so only its source can tell.
        function = unwrap(definition.function)
        mentioned = mentioned_in(function) if isinstance(function, FunctionType) else set()
        unreached = {
            name: row for name, row in unreached.items() if mentioned.isdisjoint(details_in(row.source).names)
        }
    history.still_called = {row.step for row in history.unvisited_steps if row.step not in unreached}
    journal.history = history


class Lookahead(Execution):
    """A replay in which a new step returns ``guess`` instead of running. It ends at the first write."""

    def __init__(self, definition: Definition, attempt: Attempt, journal: Journal, guess: Guess | None) -> None:
        super().__init__(definition, attempt, cast(Journal, _ReadOnlyJournal(journal)))
        self.has_guessed = False
        self.has_raised = False
        self.shortened_sleep: ResultRow | None = None
        self._guess = guess
        self._new_operations = 0

    @property
    def unvisited_steps(self) -> list[ResultRow]:
        return self._history.unvisited_steps

    def find_step(
        self, function: Any, args: Sequence[Any], kwargs: dict[str, Any], options: StepOptions, once: bool
    ) -> Step:
        step = super().find_step(function, args, kwargs, options, once=once)
        self._count(step.row)
        step.row = step.row or _GUESSED
        return step

    def result_of(self, step: Step) -> Any:
        if step.row is not _GUESSED:
            return super().result_of(step)
        if step.type.annotation is NoneType:
            return None
        self.has_guessed = True
        return self._guess

    def _collect(
        self, items: ParallelItems, call: StepCall, name: str, row: ResultRow | None, return_exceptions: bool
    ) -> Operation[list[Any]]:
        self._count(row)
        if row is not None:
            return (yield from super()._collect(items, call, name, row, return_exceptions=return_exceptions))
        self.has_guessed = True
        return [self._guess] * len(items.payloads)

    def sleep(self, pause: Pause, site: str) -> Operation[None]:
        name, row = self._history.next_sleep()
        self._count(row)
        if not isinstance(pause, Guess) and self._would_be_cut_short(name, pause, site):
            self.shortened_sleep = row
        self._check_cancelled(name, is_over=True)
        yield from ()  # A lookahead never waits.

    def _await_running_steps(self, items: ParallelItems, name: str) -> None:
        """Does nothing, because a lookahead compensates nothing."""

    def _count(self, row: ResultRow | None) -> None:
        self._new_operations = self._new_operations + 1 if row is None else 0
        if self._new_operations > MAX_GUESSES:
            raise LeaveFunction(None)

    def on_return(self, error: BaseException | None) -> None:
        """Notes how the function has ended. Raises its error if that is an interruption by the consumer."""
        super().on_return(error)
        if self._leave is not None:
            error = self._leave.error
        if error is not None and error is not self._cancellation and not isinstance(error, Exception | SystemExit):
            raise error
        self.has_raised = error is not None and error is not self._outcome


class _ReadOnlyJournal:
    """Has the attributes of a ``Journal`` that a replay reads. Any other ends the lookahead."""

    def __init__(self, journal: Journal) -> None:
        self.id = journal.id
        self.event = journal.event
        self.record = journal.record
        self.history = journal.history.from_the_top(LenientHistory)
        self.report = StepReport()
        self.has_transactions = False

    def __getattr__(self, name: str) -> NoReturn:
        raise LeaveFunction(None)


class Guess:
    """Stands for the result of a step that has not run. Whatever is done with it gives the guess again."""

    def __init__(self, is_true: bool) -> None:
        self._is_true = is_true
        self._uses = 0

    def _use(self, *arguments: object, **keywords: object) -> Self:
        self._uses += 1
        if self._uses > MAX_USES:
            raise LeaveFunction(None)
        return self

    def __getattr__(self, name: str) -> Self:
        if name.startswith("_"):
            raise AttributeError(name)
        return self._use()

    def __bool__(self) -> bool:
        return self._use()._is_true

    def __iter__(self) -> Iterator[Self]:
        return iter([self] if self else [])

    def __len__(self) -> int:
        return int(bool(self))

    __int__ = __index__ = __hash__ = __len__

    def __float__(self) -> float:
        return float(len(self))

    def __repr__(self) -> str:
        return "<the result of a new step>"

    __str__ = __repr__

    def __format__(self, specification: str) -> str:
        return repr(self)


for _use in USES:
    if f"__{_use}__" not in vars(Guess):
        setattr(Guess, f"__{_use}__", Guess._use)
