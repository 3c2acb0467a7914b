"""The HTTP/2 client for the push services.

Up to 100 concurrent requests share a connection, which stays open. This uses httpcore2 and not httpx2, which is built
on it, because httpx2 logs the URL of each request, and the URLs contain the devices' secrets."""

import asyncio
import logging
import ssl
from collections import Counter
from urllib.parse import urlsplit
from urllib.request import getproxies

import httpcore2

from postroom.processors.retry_after import parse_retry_after

from .answers import Later, Scope, ServiceResponse, Unanswered

# At DEBUG it logs request paths, which contain the devices' secrets.
logging.getLogger("hpack").setLevel(logging.INFO)

REQUEST_TIMEOUT = 20.0
"""Seconds that a request may take."""
RATE_LIMIT_STATUSES = (429, 406)
"""The status codes for too many requests. Microsoft uses 406."""
RATE_LIMIT_DELAY = 60.0
"""Seconds after which a notification is retried after such a status, unless the service sends Retry-After."""
KEEPALIVE_EXPIRY = 1800.0
"""Seconds that an idle connection stays open. Apple asks for long-lived connections."""

RATE_LIMIT_SCOPES = {"TooManyRequests": Scope.DEVICE, "TooManyProviderTokenUpdates": Scope.SERVICE}
"""What Apple's reasons for a rate limit refer to."""

TIMEOUTS = {"connect": 5.0, "read": 10.0, "write": 10.0, "pool": REQUEST_TIMEOUT}


class PushClient:
    """An HTTP/2 client with a connection pool for each service. An instance belongs to one event loop. It uses the
    proxy in the environment variable HTTPS_PROXY, if that is set."""

    def __init__(self) -> None:
        self._tls = httpcore2.default_ssl_context()  # Loading the certificates would block each new connection.
        self._pools: dict[str, httpcore2.AsyncConnectionPool] = {}
        self._requests: Counter[httpcore2.AsyncConnectionPool] = Counter()  # those in flight

    async def close(self) -> None:
        for pool in self._pools.values():
            await pool.aclose()

    async def post(self, url: str, headers: dict[str, str], body: bytes, service: str = "") -> ServiceResponse:
        """Sends a POST request, and returns the response. ``service`` defaults to the host. Raises Later after a
        rate limit or a server error, or if the service is unreachable."""
        host = urlsplit(url).netloc
        try:
            try:
                answer = await self._request(service or host, url, headers, body)
            except _DISCONNECT_ERRORS:  # Services close connections that were idle.
                answer = await self._request(service or host, url, headers, body)
        except _DISCONNECT_ERRORS as error:
            raise Later(f"{host} closed the connection: {error}") from error
        except _CONNECT_ERRORS as error:
            reason = f"{host} cannot be reached: {type(error).__name__} {error}".strip()
            raise Later(reason, Scope.SERVICE) from error
        except _TIMEOUT_ERRORS as error:
            raise Unanswered(f"{host} did not answer in time: {type(error).__name__}") from error
        is_rate_limited = answer.status in RATE_LIMIT_STATUSES
        if not is_rate_limited and answer.status < 500:
            return answer
        retry_after = parse_retry_after(answer.headers.get("retry-after", ""))
        if retry_after is None and is_rate_limited:
            retry_after = RATE_LIMIT_DELAY
        scope = next((RATE_LIMIT_SCOPES[name] for name in answer.reasons if name in RATE_LIMIT_SCOPES), Scope.UNKNOWN)
        raise Later(f"{host} answered {answer}", scope, retry_after)

    async def _request(self, service: str, url: str, headers: dict[str, str], body: bytes) -> ServiceResponse:
        """Sends one POST request. httpcore2 keeps failed connections and counts them toward its limit, so a pool
        with one is replaced, and closed after its last request."""
        if service not in self._pools:
            self._pools[service] = _new_pool(self._tls)
        pool = self._pools[service]
        self._requests[pool] += 1
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT):
                response = await pool.request(
                    "POST", url, headers=list(headers.items()), content=body, extensions={"timeout": TIMEOUTS}
                )
        except (*_DISCONNECT_ERRORS, *_CONNECT_ERRORS, *_TIMEOUT_ERRORS):
            if self._pools.get(service) is pool:
                del self._pools[service]
            raise
        finally:
            self._requests[pool] -= 1
            if not self._requests[pool] and self._pools.get(service) is not pool:
                del self._requests[pool]
                await pool.aclose()
        response_headers = {
            name.decode("latin-1").lower(): value.decode("latin-1") for name, value in response.headers
        }
        return ServiceResponse(response.status, response_headers, response.content)


_DISCONNECT_ERRORS = (httpcore2.ReadError, httpcore2.WriteError, httpcore2.ProtocolError)
_CONNECT_ERRORS = (httpcore2.ConnectError, httpcore2.ConnectTimeout, httpcore2.ProxyError)
_TIMEOUT_ERRORS = (httpcore2.TimeoutException, TimeoutError)


def _new_pool(tls: ssl.SSLContext) -> httpcore2.AsyncConnectionPool:
    return httpcore2.AsyncConnectionPool(
        ssl_context=tls, proxy=_proxy(), http2=True, max_connections=20, keepalive_expiry=KEEPALIVE_EXPIRY
    )


def _proxy() -> httpcore2.Proxy | None:
    url = getproxies().get("https")
    if not url:
        return None
    parts = urlsplit(url)
    auth = (parts.username, parts.password or "") if parts.username else None
    return httpcore2.Proxy(f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}", auth=auth)
