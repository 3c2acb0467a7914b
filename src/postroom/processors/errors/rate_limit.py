"""Limits how many errors one address may send, so that a stranger cannot fill the database."""

import time
from collections import OrderedDict
from ipaddress import IPv4Address, IPv6Address, ip_address
from threading import Lock

from django.http import HttpRequest

MOST_A_MINUTE = 600
"""Errors that a web process accepts from one address. After a pause, as many may come at once."""
MOST_ADDRESSES = 10_000
"""That are remembered. Then the one is forgotten that has sent nothing for the longest time."""

_lock = Lock()
_left: OrderedDict[str, tuple[float, float]] = OrderedDict()
"""How many errors each address may still send, and when that was so."""


def may_send(request: HttpRequest) -> bool:
    """Whether the sender has not reached the limit. Counts one error."""
    address, now = _address(request), time.monotonic()
    with _lock:
        left, at = _left.pop(address, (MOST_A_MINUTE, now))
        left = min(MOST_A_MINUTE, left + (now - at) * MOST_A_MINUTE / 60)
        _left[address] = (left - 1 if left >= 1 else left, now)
        if len(_left) > MOST_ADDRESSES:
            _left.popitem(last=False)
    return left >= 1


def _address(request: HttpRequest) -> str:
    """The address of the sender. If a proxy of our own network has passed the request on, the proxy names it."""
    sender = _parsed(request.META.get("REMOTE_ADDR", ""))
    if sender is None or not sender.is_global:
        sender = _parsed(request.headers.get("X-Forwarded-For", "").rpartition(",")[2].strip()) or sender
    if isinstance(sender, IPv6Address):  # everybody has 2⁶⁴ of them
        return str(sender.ipv4_mapped or int(sender) >> 64)
    return str(sender)


def _parsed(address: str) -> IPv4Address | IPv6Address | None:
    """None for a Unix socket."""
    try:
        return ip_address(address)
    except ValueError:
        return None
