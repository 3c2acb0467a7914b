"""The part of a search that reads the recorded attempts."""

import math
from collections.abc import Iterable
from functools import cached_property
from typing import Any, Final

from msgspec import structs

from postroom.base.formatting import format_duration, format_time
from postroom.base.settings import DetailLevel
from postroom.base.wire.mail import MAIL_QUEUES
from postroom.base.wire.message import time_in_id
from postroom.base.wire.states import Outcome
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import HistoryStore, store_of
from postroom.core.history.stream import MAX_WRITE_DELAY
from postroom.core.queues import registry
from postroom.core.queues.detail_rules import detail_rules_of
from postroom.core.queues.roles import role_of
from postroom.core.runtime.runtime import settings
from postroom.errors import PostroomError

from .abbreviations import EventKey
from .contents import in_attempt, tenant_names
from .hits import SearchHit, event_hit, finished_hit
from .search_gaps import abbreviate_queues, describe_gaps
from .search_run import SearchRun
from .state_filter import HISTORY
from .words import hit_phase

RECENT: Final = 2000
"""How many of the latest attempts are read to find what the history has no index for."""


class HistorySearch:
    """Adds the matching attempts to a search, newest first, and the gaps of the history."""

    def __init__(self, run: SearchRun) -> None:
        self._run = run
        self._query = run.query
        self._queues = run.queues if run.query.queue else None  # None also finds queues that no longer exist.

    def search(self) -> None:
        try:
            self._search()
        except PostroomError as error:
            self._run.add_gap(f"The history was not searched: {error}")

    def _search(self) -> None:
        run = self._run
        candidates = self._find_candidates()
        self._report_gaps()
        by_cursor = {attempt.cursor: attempt for attempt in candidates}
        attempts = _sort_newest_first(filter(self._is_wanted, by_cursor.values()))
        if len(attempts) > run.limit:
            run.result.more.add(HISTORY)
            run.result.cursor = attempts[run.limit - 1].cursor
        self._add_hits(attempts[: run.limit])

    @cached_property
    def _store(self) -> HistoryStore:
        time_range = self._query.time_range
        return store_of(self._run.broker).during(time_range.since, time_range.until)

    def _report_gaps(self) -> None:
        query = self._query
        published_at = time_in_id(query.event or query.parent or query.text) or 0.0
        gaps = self._store.gaps(self._queues, max(published_at, query.time_range.since))
        gaps = [gap for gap in gaps if gap.since < query.time_range.until]
        self._run.result.gaps += describe_gaps(gaps)
        routine_kinds = ["pending"]
        if query.time_range.since <= 0:  # Whoever asks for a period must learn that the history lacks its start.
            routine_kinds.append("before")
        self._run.result.routine_gaps.update(describe_gaps([gap for gap in gaps if gap.kind in routine_kinds]))
        if query.payload:
            self._run.add_routine_gap("Finished jobs are found only by those arguments that the history has kept.")
        if self._store.skips_late_writes:
            delay = format_duration(MAX_WRITE_DELAY)
            self._run.add_gap(
                f"Attempts that were recorded over {delay} late, for example after an outage, may be missing."
            )

    def _add_hits(self, attempts: list[RecordedAttempt]) -> None:
        """Adds every attempt if only the history is searched. Otherwise an event has one hit, which shows its
        present state, and one for its latest success, so that a duplicate does not hide that the work was done."""
        run = self._run
        if run.filter.places == {HISTORY}:
            for attempt in attempts:
                run.add_hit(finished_hit(attempt))
            return
        listed_keys = set(run.unfinished_keys)
        succeeded_keys: set[EventKey] = set()
        for attempt in attempts:
            key = attempt.queue, attempt.id
            hit = finished_hit(attempt)
            if key not in listed_keys and not self._is_success(hit):
                hit = self._latest_hit(attempt)
            if self._is_success(hit):
                is_new = key not in succeeded_keys
                succeeded_keys.add(key)
            else:
                is_new = key not in listed_keys
            listed_keys.add(key)
            if is_new:
                run.add_hit(hit)

    def _is_success(self, hit: SearchHit) -> bool:
        # A flow is also consumed whenever it begins to wait, which is no success.
        return hit.detail == "consumed" and hit.queue not in self._run.flow_queues

    def _latest_hit(self, match: RecordedAttempt) -> SearchHit:
        """Returns how the event of a matching attempt stands now. Its later attempts need not match the query, and
        neither need the event itself if it waits again."""
        broker = self._run.broker
        attempt = store_of(broker).last_attempt(match.queue, match.id) or match
        if match.queue in MAIL_QUEUES and self._run.value.is_address and attempt.final_outcome is Outcome.SUCCEEDED:
            attempt = match  # The success would have matched, had it not been for other recipients only.
        hit = finished_hit(attempt)
        hit.fields = hit.fields or finished_hit(match).fields
        hit.body = hit.body or match.payload
        if attempt.final_outcome is not Outcome.SUCCEEDED and broker.shows_events:
            event = broker.find(match.queue, match.id)
            if event is not None:
                # It stays a hit of the history, because neither a list of its state nor an action would find it.
                present = event_hit(match.queue, event)
                return structs.replace(present, state=HISTORY, detail=hit_phase(present), at=hit.at, mark=b"")
        return hit

    def _find_candidates(self) -> list[RecordedAttempt]:
        query = self._query
        if query.text:
            return self._find_by_text()
        if query.release or "*" in query.name:
            return self._scan_backwards(id=query.event or None)
        return self._look_up(id=query.event or None)

    def _find_by_text(self) -> list[RecordedAttempt]:
        recent_attempts = self._read_page(limit=RECENT)
        attempts = []
        for event_id in {self._query.text, self._run.value.text}:
            attempts += self._look_up(id=event_id)
        attempts += filter(self._contains_text, recent_attempts)
        attempts += self._find_by_field()
        attempts += self._find_by_tenant()
        self._report_limits_of_index(has_older=len(recent_attempts) >= RECENT)
        return attempts

    def _find_by_field(self) -> list[RecordedAttempt]:
        filters = {}
        readable_queues = list(filter(self._query.finds_by_field, self._run.queues))
        if len(readable_queues) < len(self._run.queues):
            filters["queues"] = readable_queues
        attempts = []
        path = ".".join(self._run.value.path) or None
        for text in self._run.value.spellings:
            matches = self._look_up(value=text, field=path, **filters)
            attempts += [match for match in matches if match.ended > store_of(self._run.broker).erased_at(text)]
        return [attempt for attempt in attempts if self._query.finds_by_field(attempt.queue)]

    def _find_by_tenant(self) -> list[RecordedAttempt]:
        attempts = []
        for name in tenant_names(self._run.value):
            attempts += self._look_up(tenant=name)
        return [attempt for attempt in attempts if self._query.readable(attempt.queue)]

    def _look_up(self, **filters: Any) -> list[RecordedAttempt]:
        """Returns enough attempts from the index to fill the result, and to know whether there are more."""
        if self._run.filter.selects_attempts_by_phase or self._query.reads_contents:
            return self._scan_backwards(**filters)
        return self._read_page(limit=self._run.limit + 1, **filters)

    def _scan_backwards(self, **filters: Any) -> list[RecordedAttempt]:
        """Reads page after page, until it has more wanted attempts than the limit or the time is up."""
        run = self._run
        attempts: list[RecordedAttempt] = []
        cursor = self._query.before or None
        while True:
            page = self._read_page(limit=RECENT, before=cursor, **filters)
            attempts += filter(self._is_wanted, page)
            if len(page) < RECENT or len(attempts) > run.limit:
                return attempts
            oldest = page[-1]
            cursor = oldest.cursor
            if run.has_reached(run.deadline):
                run.add_timeout_gap(
                    f"Attempts before {format_time(oldest.ended, zone=True)} were not searched.", HISTORY
                )
                run.result.cursor = cursor
                return attempts

    def _read_page(self, limit: int, **overrides: Any) -> list[RecordedAttempt]:
        """Returns the newest attempts that the index has for the query. ``overrides`` are further arguments of
        ``HistoryStore.find``."""
        query = self._query
        filters: dict[str, Any] = {
            "queues": self._queues,
            "parent": query.parent or None,
            "before": query.before or None,
            "since": query.time_range.since,
            "until": math.nextafter(query.time_range.until, -math.inf),  # The store includes this bound.
        }
        if query.name and "*" not in query.name:
            filters["name"] = query.name
        filters.update(overrides)
        attempts = []
        for outcome in self._run.filter.stored_outcomes():
            attempts += self._store.find(outcome=outcome, limit=limit, **filters)
        return _sort_newest_first(attempts)[:limit]

    def _is_wanted(self, attempt: RecordedAttempt) -> bool:
        """Checks the conditions that the history has no index for."""
        if not self._run.job_filter.accepts_attempt(attempt):
            return False
        return self._run.filter.accepts(HISTORY, hit_phase(finished_hit(attempt)))

    def _contains_text(self, attempt: RecordedAttempt) -> bool:
        if self._run.text_matches_id_or_name(attempt.id, attempt.name):
            return True
        return self._query.readable(attempt.queue) and in_attempt(self._run.value, attempt)

    def _report_limits_of_index(self, *, has_older: bool) -> None:
        if time_in_id(self._run.value.text) is not None:  # The text is an id, which the index always finds.
            return
        keys = "their whole id" if has_older else "their id, name and error"
        gap = (
            f"Finished jobs are found only by {keys}, by the arguments that their queue lists in search_by, and by "
            "the details that the setting keep_details keeps."
        )
        if has_older:
            gap += f" The latest {RECENT:,} attempts were searched in full."
        indexed_queues = {*MAIL_QUEUES, *(queue.name for queue in registry.queues() if queue.search_by)}
        indexed_queues |= {name for name, assignment in registry.assignments().items() if detail_rules_of(assignment)}
        main_queues = [queue for queue in self._run.queues if not role_of(queue).accompanies_flow]
        unindexed_queues = [queue for queue in main_queues if queue not in indexed_queues]
        if registry.queues() and unindexed_queues:
            gap += f" The option search_by is not set for {abbreviate_queues(unindexed_queues)}."
        if settings().keep_details is DetailLevel.NOTHING:
            gap += (
                ' To search future jobs by their integer and UUID arguments, set keep_details to "ids" or "failures".'
            )
        self._run.add_routine_gap(gap)


def _sort_newest_first(attempts: Iterable[RecordedAttempt]) -> list[RecordedAttempt]:
    return sorted(attempts, key=lambda attempt: attempt.cursor, reverse=True)
