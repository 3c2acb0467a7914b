"""The search that lists the longest attempts of a period, instead of the latest."""

from postroom.base.formatting import format_time
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of

from .hits import finished_hit
from .search_history import HistorySearch
from .state_filter import HISTORY


class SlowestSearch(HistorySearch):
    """Adds the slowest matching attempts to a search. The history has no index of durations, so it reads the whole
    period, and says what it had no time for."""

    def _search(self) -> None:
        run = self._run
        query = self._query
        self._report_gaps()  # This comes first, because a stream loads more of its past with each call.
        erased_at = store_of(run.broker).erased_at(run.value.plain) if query.text else 0.0
        attempts, unread_until = self._store.slowest(
            self._queues,
            max(query.time_range.since, erased_at),
            query.time_range.until,
            name=query.name if query.name and "*" not in query.name else None,
            value=run.value.plain or None,
            accepts=self._matches,
            limit=run.limit + 1,
            deadline=run.deadline,
        )
        if unread_until is not None:
            moment = format_time(unread_until, zone=True)
            run.add_timeout_gap(f"Attempts before {moment} were not searched, and may have been slower.", HISTORY)
        if len(attempts) > run.limit:
            run.result.more.add(HISTORY)
        if query.text:
            self._report_limits_of_index(has_older=False)
        for attempt in attempts[: run.limit]:
            run.add_hit(finished_hit(attempt))

    def _matches(self, attempt: RecordedAttempt) -> bool:
        outcomes = self._run.filter.stored_outcomes()
        if None not in outcomes and attempt.outcome not in outcomes:
            return False
        if self._query.event not in ("", attempt.id) or not self._is_wanted(attempt):
            return False
        return not self._query.text or self._contains_text(attempt)
