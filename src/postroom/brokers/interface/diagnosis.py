"""What ``postroom doctor``, the list of problems and Django's checks ask a broker about itself."""

from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from postroom.base.finding import Finding
    from postroom.base.problem import Problem


class Diagnosis(ABC):
    """The part of ``Broker`` that checks its own health and settings."""

    @abstractmethod
    def diagnose(self, declared: Sequence[str] = ()) -> Generator[Finding, None, bool]:
        """Yields the findings of ``postroom doctor`` about the broker, and returns whether the doctor can go on to
        check the queues. ``declared`` lists the application's queues. Changes nothing, and raises no
        PostroomError."""

    def hazards(self) -> list[Problem]:
        """Returns what endangers the broker now, such as a full disk. It is called every few seconds, and changes
        no event. Raises BrokerError if the broker is unavailable."""
        return []

    def unchecked_hazards(self) -> list[str]:
        """Returns a sentence for each check that the broker has refused in the latest call of ``hazards``."""
        return []

    def risks(self) -> Iterator[tuple[str, Finding]]:
        """Yields the settings in the URL that are unsafe in production, each with the id of its system check
        (docs/reference/checks.md)."""
        return iter(())
