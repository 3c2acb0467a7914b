"""Compares a job's name, error and payload with a query, for the search and for the dead letters alike."""

from fnmatch import fnmatchcase
from hashlib import sha256

from postroom.base.policy.error_groups import signature
from postroom.base.text.matching import Value
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.core.history.attempt import RecordedAttempt

from .query import SearchQuery


class JobFilter:
    """The filters of a query. Its queues, states and ids say where to read, and only a search looks for its text."""

    def __init__(self, query: SearchQuery) -> None:
        self._query = query
        self._payload_value = Value(query.payload)

    def accepts(self, event: Message, *, is_readable: bool = True) -> bool:
        """Returns whether an event passes. Its error and its payload are compared only if it ``is_readable``."""
        query = self._query
        headers = event.headers
        if query.reads_contents and not is_readable:
            return False
        if query.name and not self._has_name(h.name_of(headers)):
            return False
        if query.error and not self._has_error(f"{h.text(headers, h.REASON)}\n{h.text(headers, h.LAST_ERROR)}"):
            return False
        if query.error_group and _error_group_of(headers) != query.error_group:
            return False
        if (h.moment(headers, h.DIED) or 0.0) > query.died_by:
            return False
        return not query.payload or self._has_payload(event.body)

    def accepts_letter(self, letter: Message) -> bool:
        """Returns whether a dead letter passes, and has died in the query's range of time."""
        return self._query.time_range.includes(h.moment(letter.headers, h.DIED)) and self.accepts(letter)

    def accepts_attempt(self, attempt: RecordedAttempt) -> bool:
        """Returns whether a finished attempt passes, judging by what the history has kept of it."""
        query = self._query
        if query.reads_contents and not query.readable(attempt.queue):
            return False
        if query.release and attempt.release != query.release:
            return False
        if query.name and not self._has_name(attempt.name):
            return False
        if query.error and not self._has_error(attempt.error):
            return False
        return not query.payload or any(map(self._has_payload, _kept_arguments(attempt)))

    def _has_name(self, name: str) -> bool:
        return name == self._query.name or fnmatchcase(name, self._query.name)

    def _has_error(self, error: str) -> bool:
        return self._query.error.casefold() in error.casefold()

    def _has_payload(self, body: bytes) -> bool:
        if self._query.whole_payload or self._payload_value.is_address:
            return self._payload_value.in_json(body)
        return self._query.payload.casefold() in body.decode(errors="replace").casefold()


def error_group_id(reason: str, name: str = "", step: str = "") -> str:
    """Returns a hash of an event's name and the ``error_groups.signature`` of its reason and step, by which dead
    letters are grouped."""
    return sha256((name + signature(reason, step)).encode(errors="replace")).hexdigest()[:16]


def _error_group_of(headers: Headers) -> str:
    return error_group_id(h.text(headers, h.REASON), h.name_of(headers), h.step_of(headers))


def _kept_arguments(attempt: RecordedAttempt) -> list[bytes]:
    """Returns the attempt's payload and the values of its searchable fields, as far as the history has them."""
    arguments = [attempt.payload or b""]
    for values in attempt.fields.values():
        arguments += [value.encode(errors="replace") for value in values]
    return arguments
