"""Requests to the push services.

httpcore2 speaks HTTP/2: up to 100 requests at a time share a connection, which stays open. It is the lower half of
httpx2, which would log the address of each request, and with it the devices' secrets."""

import asyncio
import logging
import random
import time
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from urllib.parse import urlsplit
from urllib.request import getproxies

import httpcore2

from postroom import Retry

from .answers import Answer, Later

logging.getLogger("hpack").setLevel(logging.INFO)  # on DEBUG it logs the paths of requests, with the devices' secrets

PATIENCE = 20.0
"""Seconds that a request may take."""
AWAY = 30.0
"""Seconds without requests to a service that could not be reached. Otherwise each batch would wait for it."""
BUSY = (429, 406)
"""Answers to too many requests. 406 is Microsoft's."""
TOO_MANY = 60.0
"""Seconds without requests after such an answer, unless the service names a time."""
BROKEN, APPLE_BROKEN = 10.0, 900.0
"""The same after an answer 5xx."""
APPLE_TOKEN = 1200.0
"""The same if we have signed tokens too often."""
LONGEST = 86_400.0
"""Seconds of such a pause, whatever the service wants."""
SHORT = 2.0
"""A request waits for the end of a pause that has so few seconds left."""
IDLE = 1800.0
"""Seconds that an unused connection stays open. Apple wants connections to stay open for long."""

TIMEOUTS = {"connect": 5.0, "read": 10.0, "write": 10.0, "pool": PATIENCE}


class Client:
    """For one event loop. It uses the proxy of the variable HTTPS_PROXY, if there is one."""

    def __init__(self) -> None:
        self._pool = _new_pool()
        self._has_dead = False
        self.pauses: dict[str, float] = {}
        """Services that want to be left alone, and until when, in seconds since the epoch. The keys are the last 32
        characters of their hosts, as many as the database has room for."""
        self._broken: set[str] = set()  # those of them that have only answered 5xx
        self._away: dict[str, float] = {}  # the same for hosts that this machine cannot reach

    async def close(self) -> None:
        await self._pool.aclose()

    async def tidy(self) -> None:
        """Call this from time to time, when no request is under way. httpcore2 keeps connections that have failed,
        and counts them, until it may open no more. So after a failure we begin with a new pool."""
        if self._has_dead:
            self._has_dead = False
            await self._pool.aclose()
            self._pool = _new_pool()

    async def post(self, url: str, headers: dict[str, str], body: bytes) -> Answer:
        """Raises Retry if the service is busy, or is broken and says for how long, and Later if it is broken or
        cannot be reached. If it is to be left alone for long, this raises Later and sends nothing."""
        host = urlsplit(url).netloc
        service = host[-32:]
        while (left := max(self.pauses.get(service, 0.0), self._away.get(host, 0.0)) - time.time()) > 0:
            if left > SHORT:
                raise Later(f"{host} was busy or away a moment ago")
            await asyncio.sleep(left)
        self.pauses.pop(service, None)
        self._broken.discard(service)
        try:
            answer = await self._request(url, headers, body)
        except _LOST as error:
            raise Later(f"{host} closed the connection: {error}") from error
        except _AWAY as error:
            self._away[host] = time.time() + AWAY
            raise Later(f"{host} cannot be reached: {type(error).__name__} {error}".strip()) from error
        is_busy = answer.status in BUSY
        if not is_busy and answer.status < 500:
            if service in self._broken:  # it works, so the error concerned another notification
                self._broken.remove(service)
                self.pauses.pop(service, None)
            return answer
        named = _retry_after(answer.headers.get("retry-after", ""))
        wait = _usual_wait(host, answer) if named is None else named
        if not is_busy and named is None and service not in self.pauses:
            self._broken.add(service)
        if wait and not (is_busy and _is_for_device(answer)):
            self.pauses[service] = max(self.pauses.get(service, 0.0), time.time() + min(wait, LONGEST))
        if after := wait if is_busy else named:
            # Not all devices at the same moment.
            raise Retry(f"{host} answered {answer}", after=min(after, LONGEST) * random.uniform(1, 1.2))
        raise Later(f"{host} answered {answer}")

    async def _request(self, url: str, headers: dict[str, str], body: bytes, is_first: bool = True) -> Answer:
        try:
            async with asyncio.timeout(PATIENCE):
                response = await self._pool.request(
                    "POST", url, headers=list(headers.items()), content=body, extensions={"timeout": TIMEOUTS}
                )
        except (*_LOST, *_AWAY) as error:
            self._has_dead = True
            if is_first and isinstance(error, _LOST):  # services close connections that were idle
                return await self._request(url, headers, body, is_first=False)
            raise
        given = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in response.headers}
        return Answer(response.status, given, response.content)


_LOST = (httpcore2.ReadError, httpcore2.WriteError, httpcore2.ProtocolError)
_AWAY = (httpcore2.ConnectError, httpcore2.ProxyError, httpcore2.TimeoutException, TimeoutError)


def _new_pool() -> httpcore2.AsyncConnectionPool:
    return httpcore2.AsyncConnectionPool(proxy=_proxy(), http2=True, max_connections=20, keepalive_expiry=IDLE)


def _proxy() -> httpcore2.Proxy | None:
    given = getproxies().get("https")
    if not given:
        return None
    parts = urlsplit(given)
    auth = (parts.username, parts.password or "") if parts.username else None
    return httpcore2.Proxy(f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}", auth=auth)


def _usual_wait(host: str, answer: Answer) -> float:
    """The seconds that the service's documentation names."""
    if answer.json.get("reason") == "TooManyProviderTokenUpdates":
        return APPLE_TOKEN
    if answer.status in BUSY:
        return TOO_MANY
    return APPLE_BROKEN if host.endswith(".push.apple.com") else BROKEN


def _is_for_device(answer: Answer) -> bool:
    """Whether only this device gets too much. Otherwise we send too much in all."""
    return answer.json.get("reason") == "TooManyRequests" or b"device" in answer.body.lower()


def _retry_after(value: str) -> float | None:
    """The seconds in a header Retry-After, which is a number or a date. None if the service names no time."""
    try:
        if value.isdecimal():
            return float(value)
        return max(0.0, (parsedate_to_datetime(value) - datetime.now(UTC)).total_seconds())
    except (TypeError, ValueError):  # there is none, or the date has no time zone
        return None
