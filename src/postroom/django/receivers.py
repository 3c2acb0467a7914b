"""Lists the receivers of a signal, for which Django has no public function."""

import weakref
from collections.abc import Callable, Iterator
from typing import Any

from django.dispatch import Signal


def receivers_of(signal: Signal) -> Iterator[Callable[..., Any]]:
    """Yields the signal's receivers for all senders."""
    for _, receiver, *_ in list(signal.receivers):
        function = receiver() if isinstance(receiver, weakref.ref) else receiver
        if function is not None:
            yield function
