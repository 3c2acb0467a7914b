"""A suspect's claim to be the only event in its consumer. ``pool/reservations.py`` makes and ends it."""

from msgspec import Struct

from .in_flight import InFlightEvent


class Reservation(Struct, frozen=True, eq=False):
    """No new event starts while a reservation exists. One that ``is_firm`` lasts until the ``suspect`` has ended, and
    any other only until another event waits."""

    suspect: InFlightEvent
    is_firm: bool
