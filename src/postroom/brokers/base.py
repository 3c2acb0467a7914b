"""The contract that every broker implements. Read this to write a new broker.

A ``Broker`` publishes events and manages queues. It is synchronous, thread-safe and fork-safe. Its methods are in
``interface``, grouped by their callers, and a subclass only has to implement the abstract ones. The rest of the
contract is in ``session`` (delivery to a consumer), ``stream``, ``questions`` and, for a broker in the application's
database, ``transactions``.

A broker states its abilities as attributes, such as ``lists_queues``. Callers ask for the one that they need, and
never for the kind of broker. ``abilities`` has those that publishers need before the broker is imported.

Add a new broker to ``connect``, to the import rules in ``pyproject.toml``, and, as a ``Site``, to
``tests/brokers/conformance/site.py``. A broker that stores events in database tables can build on ``tables``."""

from abc import abstractmethod
from typing import TYPE_CHECKING

from postroom.base.wire.states import EventState

from . import abilities
from .interface.administration import Administration
from .interface.consumer_questions import ConsumerQuestions
from .interface.diagnosis import Diagnosis
from .interface.inspection import Inspection
from .interface.publishing import Publishing
from .interface.storage import Storage
from .session import Listener, Session

if TYPE_CHECKING:
    import asyncio  # a process that only publishes does not need these
    from pathlib import Path

    from .interface.controls import ControlStore


class Broker(Publishing, Storage, ConsumerQuestions, Inspection, Administration, Diagnosis):
    """Publishes events and manages queues."""

    url: str
    """The broker's URL with the password masked, for logs."""

    other_processes = True
    """Whether other processes see the queues, and events outlive this process."""

    keeps_positions = True
    """Whether a returned event keeps its position, and only a crash increases its count of returns. Otherwise
    ``give_back`` and ``peek`` may increase it too, and ``reschedule`` and ``bury`` are not atomic: a crash can leave
    both the event and its copy."""

    controls: ControlStore | None = None
    """The limits and pauses that are set at run time. Only a broker that ``keeps_lines`` has them."""

    file: Path | None = None
    """The file that stores the queues, if there is one."""

    @property
    def keeps_lines(self) -> bool:
        """Whether the broker decides from a queue's whole backlog which events may start (see ``lines``). Otherwise
        each consumer decides from the events that it holds."""
        return abilities.keeps_lines(self.url)

    def shows_in_hand(self, queue: str, event_id: str) -> bool:
        """Returns whether the broker knows that a consumer holds the event. It tells a consumer that does not answer
        a question from an event that no consumer has. Raises BrokerError."""
        event = self.find(queue, event_id) if self.knows_consumers else None
        return event is not None and event.state is EventState.IN_HAND

    @abstractmethod
    def session(self, loop: asyncio.AbstractEventLoop, listener: Listener, name: str) -> Session:
        """Returns an unopened session for one consumer. ``name`` appears in logs and in the broker's own tools."""

    @abstractmethod
    def close(self) -> None:
        """Disconnects. The next use connects again."""
