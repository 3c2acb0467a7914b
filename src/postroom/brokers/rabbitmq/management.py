"""A client of RabbitMQ's management API, for data that AMQP does not provide. Used only if its URL is configured.

Its metrics are samples, about five seconds old (https://www.rabbitmq.com/docs/management).
"""

import base64
import http.client
import json
import time
from typing import Any, Final
from urllib.parse import quote

from msgspec import Struct

from postroom.base.url import masked, masked_url, split
from postroom.brokers.interface.dead_letters import DEAD_SUFFIX
from postroom.errors import BrokerError, SettingsError

from .address import Address, current_password, host_and_port, tls_context
from .amqp.names import SEPARATOR, Names
from .topology import EXCHANGE, marker

TIMEOUT: Final = 5.0
MAX_RESPONSE_SIZE: Final = 32 * 2**20
PORTS: Final = {"http": 15672, "https": 15671}


class QueueSample(Struct, frozen=True):
    """The metrics of a RabbitMQ queue, each None until it is sampled. ``rate`` is acknowledgements per second."""

    ready: int | None
    in_hand: int | None
    consumers: int | None
    rate: float | None

    @property
    def total(self) -> int:
        """The number of events, including those that a consumer or a reader holds."""
        return (self.ready or 0) + (self.in_hand or 0)


class Management:
    """The API at ``url``, such as ``http://mq1:15672`` or ``https://user@mq1``. The user and password default to the
    broker's, and the virtual host is always the broker's. Raises SettingsError."""

    def __init__(self, url: str, address: Address, broker: str, secrets: str | None) -> None:
        parts = split(url)
        endpoint = host_and_port(parts.hosts, PORTS.get(parts.scheme, 0))
        if parts.scheme not in PORTS or endpoint is None or parts.query:
            raise SettingsError(
                f"the setting management is {masked_url(url)!r}: write http://mq1:15672 or https://mq1"
            )
        self.url = masked(url)
        self.names = Names(address.namespace)
        self._endpoint = endpoint
        self._tls = None if parts.scheme == "http" else address.tls or {}
        self._prefix = f"/{parts.path}".rstrip("/")
        self._user = parts.user or address.user
        # The URL and the secrets file in which ``current_password`` looks.
        self._login: tuple[str, str | None] = (url, None) if parts.password else (broker, secrets)
        self._vhost = quote(address.vhost, safe="")
        self._samples: tuple[float, dict[str, QueueSample]] = float("-inf"), {}

    def queues(self) -> list[str]:
        """Returns the names of Postroom's queues, which it recognises by their dead-letter queues. Leaves out other
        namespaces, which it recognises by their exchanges. Raises BrokerError."""
        names = self.rows("queues", "name&disable_stats=true")
        other_namespaces = tuple(
            name.removesuffix(EXCHANGE) for name in self.rows("exchanges") if name.endswith(SEPARATOR + EXCHANGE)
        )
        return sorted(name for name in names if name + DEAD_SUFFIX in names and not name.startswith(other_namespaces))

    def samples(self) -> dict[str, QueueSample]:
        """Returns the metrics of all queues by name, cached for one second. Raises BrokerError."""
        fetched_at, samples = self._samples
        if time.monotonic() - fetched_at > 1:
            columns = "name,messages_ready,messages_unacknowledged,consumers,message_stats.ack_details.rate"
            samples = {name: _sample(row) for name, row in self.rows("queues", columns).items()}
            self._samples = time.monotonic(), samples
        return samples

    def has_delivery_limit(self, name: str) -> bool | None:
        """Returns whether a policy limits the deliveries of this RabbitMQ queue. A negative limit means none.
        Returns None if the API does not know the queue's policy yet. Raises BrokerError."""
        queue = quote(self.names.full(name), safe="")
        row = self._get(f"/api/queues/{self._vhost}/{queue}?columns=effective_policy_definition")
        policy = row.get("effective_policy_definition") if isinstance(row, dict) else None
        return None if policy is None else policy.get("delivery-limit", -1) >= 0

    def paused(self) -> set[str]:
        """Returns the names of the paused queues. Raises BrokerError."""
        return {name.removeprefix(marker("")) for name in self.rows("exchanges") if name.startswith(marker(""))}

    def limits(self) -> dict[str, tuple[int, int]]:
        """Returns the current use and the limit for ``max-queues`` and ``max-connections``, if the virtual host
        limits them. All namespaces share these limits. Raises BrokerError."""
        usage_paths = {
            "max-queues": f"/api/queues/{self._vhost}?columns=name&disable_stats=true",
            "max-connections": f"/api/vhosts/{self._vhost}/connections?columns=name",
        }
        return {
            key: (len(self._get(usage_paths[key]) or []), limit)
            for row in self._get(f"/api/vhost-limits/{self._vhost}") or []
            for key, limit in row["value"].items()
            if key in usage_paths and limit >= 0
        }

    def rows(self, kind: str, columns: str = "name") -> dict[str, dict[str, Any]]:
        """Returns the management API's ``columns`` for each queue or exchange of this namespace, keyed by its name
        without the namespace's prefix. ``kind`` is ``queues`` or ``exchanges``. Raises BrokerError."""
        rows = self._get(f"/api/{kind}/{self._vhost}?columns={columns}")
        if rows is None:
            raise self._error("answers 404, so the path is wrong (leave out /api) or it lacks the virtual host")
        if not isinstance(rows, list):
            raise self._error(f"does not answer with a list of {kind}")
        rows_by_name = {self.names.short(str(row.get("name"))): row for row in rows}
        return {name: row for name, row in rows_by_name.items() if name is not None}

    def _get(self, path: str) -> Any:
        login = base64.b64encode(f"{self._user}:{current_password(*self._login)}".encode()).decode()
        connection = self._connection()
        try:
            connection.request("GET", self._prefix + path, headers={"Authorization": f"Basic {login}"})
            response = connection.getresponse()
            body = response.read(MAX_RESPONSE_SIZE + 1)
        except (OSError, http.client.HTTPException) as error:
            raise self._error(f"does not answer ({str(error) or type(error).__name__})") from error
        finally:
            connection.close()
        if response.status == 404:
            return None
        if response.status in (401, 403):
            raise self._error(f"refuses user {self._user!r}: it needs the tag monitoring, and the right password")
        if response.status != 200:
            raise self._error(f"answers {response.status} {response.reason}")
        try:
            return json.loads(body)
        except ValueError as error:
            raise self._error("does not answer with JSON") from error

    def _connection(self) -> http.client.HTTPConnection:
        host, port = self._endpoint
        if self._tls is None:
            return http.client.HTTPConnection(host, port, timeout=TIMEOUT)
        return http.client.HTTPSConnection(host, port, timeout=TIMEOUT, context=tls_context(self._tls))

    def _error(self, problem: str) -> BrokerError:
        return BrokerError(
            f"RabbitMQ's management API at {self.url} {problem}: check the API and the setting management"
        )


def _sample(row: dict[str, Any]) -> QueueSample:
    counts = [row.get(name) for name in ("messages_ready", "messages_unacknowledged", "consumers")]
    ready, in_hand, consumers = (count if isinstance(count, int) else None for count in counts)
    statistics = row.get("message_stats") or {}
    acknowledgements = statistics.get("ack_details") or {}
    rate = acknowledgements.get("rate")
    return QueueSample(ready, in_hand, consumers, float(rate) if isinstance(rate, int | float) else None)
