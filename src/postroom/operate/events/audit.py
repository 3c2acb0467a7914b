"""The audit log: who changed what, when, where and why.

On SQLite and PostgreSQL its entries are rows of the broker's table ``results``. On RabbitMQ they are in a stream. An
entry never contains a payload, nor a value that somebody has searched for or erased.
"""

import logging
import socket
import time
from collections.abc import Collection
from typing import Final

from msgspec import Struct, structs

from postroom.base.system.threads import in_background
from postroom.base.text.matching import Value
from postroom.base.text.printable import safe
from postroom.base.wire.message import new_id
from postroom.base.wire.stream import STREAM_RETENTION, STREAM_SUFFIX
from postroom.brokers.base import Broker
from postroom.brokers.interface.storage import ResultsTable
from postroom.brokers.typed_stream import DecodedEntry, TypedStream
from postroom.extensions.results.documents import Documents
from postroom.extensions.results.results import MAX_RETENTION

log = logging.getLogger("postroom.management")

AUDIT_STREAM: Final = "audit" + STREAM_SUFFIX
TIMEOUT: Final = 5.0
MAX_TEXT_LENGTH: Final = 500

_FAR_FUTURE: Final = 1e18
_NO_LIMIT: Final = 1 << 62
_FREE_TEXT_FIELDS: Final = ("who", "what", "reason", "key")


class Actor(Struct, frozen=True):
    """The operator who makes a change. ``via`` is ``command``, ``dashboard`` or ``Python``."""

    name: str
    via: str


class AuditEntry(Struct, frozen=True):
    """A change that an operator has made.

    Attributes:
        at: The Unix time of the change.
        who: The operator's name.
        via: ``command``, ``dashboard`` or ``Python``.
        host: The host that ran the command or the dashboard.
        action: One word for the change, such as ``pause``.
        queue: The queue that was changed. It is empty if the change concerns several queues or none.
        what: A description that completes the sentence "Ada has …".
        key: The key that was changed. Only those who may see payloads may see it.
        named: For a pause, the queue or group that the operator has named, of which ``queue`` may be a part.
    """

    id: str
    at: float
    who: str
    via: str
    host: str
    action: str
    queue: str
    what: str
    reason: str = ""
    key: str = ""
    named: str = ""


def record_change(
    broker: Broker,
    actor: Actor,
    action: str,
    queue: str,
    description: str,
    reason: str = "",
    *,
    key: str = "",
    named: str = "",
) -> None:
    """Records a change that has been made. If that fails or takes longer than ``TIMEOUT``, it logs the entry as a
    warning and returns, so that the audit log never stands in the way of a repair."""
    entry = AuditEntry(
        id=new_id(),
        at=time.time(),
        who=safe(actor.name[:MAX_TEXT_LENGTH]),
        via=actor.via,
        host=socket.gethostname(),
        action=action,
        queue=queue,
        what=safe(description[:MAX_TEXT_LENGTH]),
        reason=safe(reason.strip()[:MAX_TEXT_LENGTH]),
        key=safe(key),
        named=named,
    )
    try:
        in_background(lambda: _store(broker, entry)).result(TIMEOUT)
    except Exception as error:  # noqa: BLE001 - the change is made, whatever happens here
        cause = str(error) or f"the broker did not answer within {TIMEOUT:g} s"
        text = "%s has %s, but the audit log could not record it. The change itself was made: %s"
        log.warning(text, entry.who, entry.what, cause)


def audit_entries(broker: Broker, limit: int, queue: str = "", before: float = _FAR_FUTURE) -> list[AuditEntry]:
    """Returns the latest entries before a time, newest first, of one queue or of all. Raises BrokerError."""
    if broker.results is not None:
        return _entry_documents(broker.results).latest(limit, queue, before)
    entries = {record.value.id: record.value for record in _read_stream(broker)}
    matching_entries = [entry for entry in entries.values() if queue in ("", entry.queue) and entry.at < before]
    return sorted(matching_entries, key=lambda entry: -entry.at)[:limit]


def audit_retention(broker: Broker) -> float:
    """Returns the seconds for which entries are kept."""
    return STREAM_RETENTION if broker.results is None else MAX_RETENTION


def latest_pauses(broker: Broker, queues: Collection[str]) -> dict[str, AuditEntry]:
    """Returns who has paused each of these paused queues, when and why. A queue is missing if that is not known, for
    example because release 0.1 or 0.2 has paused it. Raises BrokerError.

    On RabbitMQ it appends an old pause to the stream again, so the pause stays known while anything looks at it."""
    if broker.results is not None:
        pauses = _pause_documents(broker.results)
        entries = {queue: pauses.get(queue) for queue in queues}
        return {queue: entry for queue, entry in entries.items() if entry is not None}
    if not queues:
        return {}
    latest_records: dict[str, DecodedEntry[AuditEntry]] = {}
    for record in sorted(_read_stream(broker), key=lambda record: record.value.at):
        if record.value.queue in queues and record.value.action in ("pause", "resume"):
            latest_records[record.value.queue] = record
    pause_records = [record for record in latest_records.values() if record.value.action == "pause"]
    for record in pause_records:
        if record.appended < time.time() - STREAM_RETENTION / 2:
            _store(broker, record.value)
    return {record.value.queue: record.value for record in pause_records}


def redact(broker: Broker, value: Value, change: bool) -> int:
    """Counts the entries that mention a value. With ``change``, removes it from them, except on RabbitMQ, which
    cannot change a stream. Raises BrokerError."""
    count = 0
    for entry in audit_entries(broker, _NO_LIMIT):
        texts = {}
        for name in _FREE_TEXT_FIELDS:
            text = getattr(entry, name)
            if value.in_text(text):
                texts[name] = value.removed_from(text)
        if not texts:
            continue
        count += 1
        if change and broker.results is not None:
            redacted = structs.replace(entry, **texts)
            _entry_documents(broker.results).replace(entry.id, entry, redacted)
            _pause_documents(broker.results).replace(entry.queue, entry, redacted)
    return count


def _store(broker: Broker, entry: AuditEntry) -> None:
    if broker.results is None:
        TypedStream(broker, AUDIT_STREAM, AuditEntry).append(entry, TIMEOUT)
        return
    if entry.action == "pause":
        _pause_documents(broker.results).set(entry.queue, entry)
    elif entry.action == "resume":
        _pause_documents(broker.results).delete(entry.queue)
    _entry_documents(broker.results).set(entry.id, entry, tag=entry.queue)


def _entry_documents(table: ResultsTable) -> Documents[AuditEntry]:
    return Documents(table, "audit", AuditEntry)


def _pause_documents(table: ResultsTable) -> Documents[AuditEntry]:
    """Returns the latest pause of each queue."""
    return Documents(table, "pauses", AuditEntry)


def _read_stream(broker: Broker) -> list[DecodedEntry[AuditEntry]]:
    records: list[DecodedEntry[AuditEntry]] = []
    TypedStream(broker, AUDIT_STREAM, AuditEntry).read_since(records.append)
    return records
