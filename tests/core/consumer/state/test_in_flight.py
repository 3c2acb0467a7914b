"""What a consumer remembers through a lost connection."""

from postroom.base.wire.message import Message
from postroom.brokers.session import Delivery
from postroom.core.consumer.state.in_flight import InFlightEvents, InFlightState


def test_an_acknowledged_event_runs_again_after_the_database_was_rewound() -> None:
    """A failover has kept the claim, so the event counts as returned, and has lost the worker's commit."""
    in_flight, message = InFlightEvents(), Message("id", b"{}", {}, 0.0)
    in_flight.note_acknowledged([Delivery("q", message, 0, 1)])
    in_flight.take_back()
    in_flight.rewind()
    assert in_flight.register(Delivery("q", message, 1, 2)).state is InFlightState.WAITING
