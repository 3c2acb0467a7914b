"""The HTTP/2 client for the push services.

Up to 100 concurrent requests share a connection, which stays open. This uses httpcore2 and not httpx2, which is built
on it, because httpx2 logs the URL of each request, and the URLs contain the devices' secrets."""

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

from .answers import Later, Response

# At DEBUG it logs request paths, which contain the devices' secrets.
logging.getLogger("hpack").setLevel(logging.INFO)

REQUEST_TIMEOUT = 20.0
"""Seconds that a request may take."""
UNREACHABLE_PAUSE = 30.0
"""Seconds for which requests to an unreachable service are paused. Otherwise each batch would wait for it."""
RATE_LIMIT_STATUSES = (429, 406)
"""The status codes for too many requests. Microsoft uses 406."""
RATE_LIMIT_PAUSE = 60.0
"""Seconds for which requests are paused after such a status, unless the service sends Retry-After."""
SERVER_ERROR_PAUSE, APPLE_SERVER_ERROR_PAUSE = 10.0, 900.0
"""Seconds for which requests are paused after a 5xx status, unless the service sends Retry-After."""
APPLE_TOKEN_PAUSE = 1200.0
"""Seconds for which requests are paused after Apple reports that provider tokens were renewed too often."""
MAX_PAUSE = 86_400.0
"""The longest pause in seconds, whatever the service asks for."""
MAX_PAUSE_WAIT = 2.0
"""If a pause ends within this many seconds, a request waits for its end instead of failing."""
KEEPALIVE_EXPIRY = 1800.0
"""Seconds that an idle connection stays open. Apple asks for long-lived connections."""

TIMEOUTS = {"connect": 5.0, "read": 10.0, "write": 10.0, "pool": REQUEST_TIMEOUT}


class Client:
    """An HTTP/2 client that pauses requests to services that are failing or rate limiting. An instance belongs to one
    event loop. It uses the proxy in the environment variable HTTPS_PROXY, if that is set."""

    def __init__(self) -> None:
        self._pool = _new_pool()
        self._has_failed_connections = False
        self.pauses: dict[str, float] = {}
        """The time until which each service is paused, in seconds since the epoch. The keys are the last 32
        characters of the hosts, because the database column is that long."""
        self._failing: set[str] = set()  # services that are paused only because of a 5xx status
        self._unreachable_until: dict[str, float] = {}  # pauses of hosts that this machine cannot reach

    async def close(self) -> None:
        await self._pool.aclose()

    async def reset_failed_pool(self) -> None:
        """Replaces the connection pool if a connection has failed. Call it regularly, while no request is in flight.

        httpcore2 keeps failed connections and counts them toward its limit, until it can open no more."""
        if self._has_failed_connections:
            self._has_failed_connections = False
            await self._pool.aclose()
            self._pool = _new_pool()

    async def post(self, url: str, headers: dict[str, str], body: bytes) -> Response:
        """Sends a POST request, and returns the response unless it is a rate limit or a server error.

        Raises Retry after a rate limit, or after a 5xx status with Retry-After. Raises Later after other 5xx
        statuses, or if the service is unreachable. These failures usually pause the service. While more than
        ``MAX_PAUSE_WAIT`` seconds of a pause are left, this raises Later and sends nothing."""
        host = urlsplit(url).netloc
        service = host[-32:]
        while (left := max(self.pauses.get(service, 0.0), self._unreachable_until.get(host, 0.0)) - time.time()) > 0:
            if left > MAX_PAUSE_WAIT:
                raise Later(f"{host} was busy or away a moment ago")
            await asyncio.sleep(left)
        self.pauses.pop(service, None)
        self._failing.discard(service)
        try:
            answer = await self._request(url, headers, body)
        except _DISCONNECT_ERRORS as error:
            raise Later(f"{host} closed the connection: {error}") from error
        except _UNREACHABLE_ERRORS as error:
            self._unreachable_until[host] = time.time() + UNREACHABLE_PAUSE
            raise Later(f"{host} cannot be reached: {type(error).__name__} {error}".strip()) from error
        is_rate_limited = answer.status in RATE_LIMIT_STATUSES
        if not is_rate_limited and answer.status < 500:
            if service in self._failing:  # the service works: the 5xx concerned another notification
                self._failing.remove(service)
                self.pauses.pop(service, None)
            return answer
        retry_after = _retry_after(answer.headers.get("retry-after", ""))
        wait = _default_pause(host, answer) if retry_after is None else retry_after
        if not is_rate_limited and retry_after is None and service not in self.pauses:
            self._failing.add(service)
        if wait and not (is_rate_limited and _is_device_rate_limit(answer)):
            self.pauses[service] = max(self.pauses.get(service, 0.0), time.time() + min(wait, MAX_PAUSE))
        if after := wait if is_rate_limited else retry_after:
            # The jitter spreads the retries of many devices.
            raise Retry(f"{host} answered {answer}", after=min(after, MAX_PAUSE) * random.uniform(1, 1.2))
        raise Later(f"{host} answered {answer}")

    async def _request(self, url: str, headers: dict[str, str], body: bytes, is_first: bool = True) -> Response:
        """Sends one POST request, and repeats it once if the service has closed the connection."""
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT):
                response = await self._pool.request(
                    "POST", url, headers=list(headers.items()), content=body, extensions={"timeout": TIMEOUTS}
                )
        except (*_DISCONNECT_ERRORS, *_UNREACHABLE_ERRORS) as error:
            self._has_failed_connections = True
            if is_first and isinstance(error, _DISCONNECT_ERRORS):  # services close connections that were idle
                return await self._request(url, headers, body, is_first=False)
            raise
        given = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in response.headers}
        return Response(response.status, given, response.content)


_DISCONNECT_ERRORS = (httpcore2.ReadError, httpcore2.WriteError, httpcore2.ProtocolError)
_UNREACHABLE_ERRORS = (httpcore2.ConnectError, httpcore2.ProxyError, httpcore2.TimeoutException, TimeoutError)


def _new_pool() -> httpcore2.AsyncConnectionPool:
    return httpcore2.AsyncConnectionPool(
        proxy=_proxy(), http2=True, max_connections=20, keepalive_expiry=KEEPALIVE_EXPIRY
    )


def _proxy() -> httpcore2.Proxy | None:
    """Returns the HTTPS proxy that the environment names, or None."""
    given = getproxies().get("https")
    if not given:
        return None
    parts = urlsplit(given)
    auth = (parts.username, parts.password or "") if parts.username else None
    return httpcore2.Proxy(f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}", auth=auth)


def _default_pause(host: str, answer: Response) -> float:
    """Returns the seconds to pause after an error response without Retry-After, as the service's documentation
    recommends."""
    if answer.json.get("reason") == "TooManyProviderTokenUpdates":
        return APPLE_TOKEN_PAUSE
    if answer.status in RATE_LIMIT_STATUSES:
        return RATE_LIMIT_PAUSE
    return APPLE_SERVER_ERROR_PAUSE if host.endswith(".push.apple.com") else SERVER_ERROR_PAUSE


def _is_device_rate_limit(answer: Response) -> bool:
    """Returns whether a rate limit applies only to this device, and not to all our requests."""
    return answer.json.get("reason") == "TooManyRequests" or b"device" in answer.body.lower()


def _retry_after(value: str) -> float | None:
    """Returns the seconds to wait according to a Retry-After header, which is a number or a date. Returns None if the
    value is empty or invalid."""
    try:
        if value.isdecimal():
            return float(value)
        return max(0.0, (parsedate_to_datetime(value) - datetime.now(UTC)).total_seconds())
    except (TypeError, ValueError):  # no date, or a date without a time zone
        return None
