"""What happens to a flow, as data."""

from msgspec import Struct


class Incident(Struct, frozen=True, repr_omit_defaults=True):
    """Something that happens ``after`` this many ticks have followed the previous incident. There is a tick before
    and after each write and publish, in each step, and before an event is settled. Idle time counts as several."""

    after: int = 0


class Crash(Incident):
    """The process dies. If only the ``executor`` dies, its consumer counts an attempt and retries the event later."""

    executor: bool = False


class LostAnswer(Incident):
    """The next write or publish takes effect, but raises an error."""


class Outage(Incident):
    """The broker is unavailable for the rest of the attempt."""


class Twice(Incident):
    """The event that is running is delivered again, ``seconds`` later. It may run beside the original."""

    seconds: int = 0


class Late(Incident):
    """The next event is delivered ``seconds`` late."""

    seconds: int = 100


class Pause(Incident):
    """Time passes while no consumer does anything."""

    seconds: int = 100


class Notify(Incident):
    """A flow is notified. ``flow`` counts the flows in the order of their start. With ``deadline``, time first passes
    until that many seconds after the deadline of a wait."""

    name: str = "paid"
    flow: int = 0
    deadline: int | None = None
    event_id: str | None = None


class Cancel(Incident):
    """A flow is cancelled. ``flow`` selects it as in ``Notify``."""

    flow: int = 0


class Requeue(Incident):
    """One of the dead letters is requeued. With ``repair``, the broken steps work from now on."""

    letter: int = 0
    repair: bool = True


class Deploy(Incident):
    """Attempts that start from now on have the added steps. With ``between_attempts``, the deploy waits until the
    next step starts, so that only a further attempt of that step has the new code."""

    between_attempts: bool = False


class Stop(Incident):
    """The executor of the running attempt is asked to stop."""


class History(Struct, frozen=True, repr_omit_defaults=True):
    """With the ``seed`` 0, attempts run one at a time, in the order in which their events became ready. Any other
    seed shuffles the events, and interleaves the attempts between their statements. A ``blind`` broker cannot see
    inside its queues, like RabbitMQ. With ``lingers``, even a short flow waits in its worker for a while."""

    incidents: tuple[Incident, ...] = ()
    seed: int = 0
    blind: bool = False
    lingers: bool = False
