"""Limits the rate of errors from each IP address, so that one client cannot fill the database."""

import time
from collections import OrderedDict
from ipaddress import IPv4Address, IPv6Address, ip_address
from threading import Lock

from django.http import HttpRequest

MAX_PER_MINUTE = 600
"""The number of errors per minute that a web process accepts from one address. It is also the largest burst."""
MAX_ADDRESSES = 10_000
"""The number of addresses that are tracked. Beyond it, the least recently used one is evicted."""

_lock = Lock()
_buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()
"""The token bucket of each address: how many errors it may still send, and when that was computed."""


def may_send(request: HttpRequest) -> bool:
    """Counts one error against the client's rate limit, and returns whether it is allowed."""
    address = _client_address(request)
    now = time.monotonic()
    with _lock:
        tokens, updated_at = _buckets.pop(address, (MAX_PER_MINUTE, now))
        tokens = min(MAX_PER_MINUTE, tokens + (now - updated_at) * MAX_PER_MINUTE / 60)
        _buckets[address] = (tokens - 1 if tokens >= 1 else tokens, now)
        if len(_buckets) > MAX_ADDRESSES:
            _buckets.popitem(last=False)
    return tokens >= 1


def _client_address(request: HttpRequest) -> str:
    """Returns the key by which a client is limited: its IPv4 address, or its IPv6 /64 prefix. If the peer has no
    public address, it is taken for a proxy, and the last entry of X-Forwarded-For is used."""
    sender = _parse_ip(request.META.get("REMOTE_ADDR", ""))
    if sender is None or not sender.is_global:
        sender = _parse_ip(request.headers.get("X-Forwarded-For", "").rpartition(",")[2].strip()) or sender
    if isinstance(sender, IPv6Address):  # one client usually controls a whole /64
        return str(sender.ipv4_mapped or int(sender) >> 64)
    return str(sender)


def _parse_ip(address: str) -> IPv4Address | IPv6Address | None:
    """Parses an IP address. Returns None if it is invalid, as it is for a Unix socket."""
    try:
        return ip_address(address)
    except ValueError:
        return None
