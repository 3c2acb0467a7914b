"""Tests how the outcome of an attempt decides what happens to its event."""

import signal

import pytest
from msgspec import structs

from postroom.base.policy.blame import ExitCause, ExitKind
from postroom.base.policy.verdict import (
    AckVerdict,
    BuryVerdict,
    FailedAttempt,
    FailureKind,
    Moment,
    RescheduleVerdict,
    RetryOptions,
    Verdict,
    after_crash,
    after_failure,
    bury_oversized,
    mark_suspect,
    reply_to_burial,
    reply_to_failure,
)
from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reply import error_reply
from postroom.base.wire.steps import StepReport

OVERDUE = ExitCause(ExitKind.TIME_LIMIT)
EXITED = ExitCause.from_status(3)
SEGFAULT = ExitCause.from_status(-signal.SIGSEGV)
LIMITS = RetryOptions(max_attempts=3, backoff=4.0, max_crashes=2)
NOW = Moment(1000.0, "here", 0.5)


def message(**headers: str | float) -> Message:
    event_headers: Headers = {"tenant": "ada"}
    event_headers.update({h.PREFIX + name.replace("_", "-"): value for name, value in headers.items()})
    return Message("id", b"{}", event_headers, 900.0)


def after(kind: FailureKind, message: Message, after: float = 0.0, limits: RetryOptions = LIMITS) -> Verdict:
    return after_failure(
        message,
        FailedAttempt(kind, ErrorInfo.from_stored("ValueError: no"), "the traceback", after, 0.1),
        limits,
        NOW,
    )


def test_the_first_failure_is_recorded_and_retried_with_backoff() -> None:
    verdict = after(FailureKind.FAILED, message())
    assert isinstance(verdict, RescheduleVerdict)
    assert verdict.delay == 2.0
    assert verdict.headers == {
        "tenant": "ada",
        h.ATTEMPTS: 1,
        h.FIRST_FAILED: 1000.0,
        h.LAST_ERROR: "ValueError: no",
        h.TRACEBACK: "the traceback",
        h.GENERATION: 1,
    }


def test_a_retried_event_has_a_short_traceback() -> None:
    verdict = after_failure(
        message(),
        FailedAttempt(FailureKind.FAILED, ErrorInfo.from_stored("no"), "begin" + "x" * 5000 + "end", 0.0, 0.1),
        LIMITS,
        NOW,
    )
    assert isinstance(verdict, RescheduleVerdict)
    traceback = h.text(verdict.headers, h.TRACEBACK)
    assert traceback.startswith("beginx")
    assert traceback.endswith("xend")
    assert len(traceback) <= 4096


def test_the_second_failure_keeps_the_first_ones_time() -> None:
    verdict = after(FailureKind.FAILED, message(attempts=1, first_failed=950.0, generation=4))
    assert isinstance(verdict, RescheduleVerdict)
    assert verdict.delay == 4.0
    assert verdict.headers[h.FIRST_FAILED] == 950.0
    assert verdict.headers[h.GENERATION] == 5


def test_the_last_failure_buries() -> None:
    verdict = after(FailureKind.FAILED, message(attempts=2, first_failed=950.0))
    assert isinstance(verdict, BuryVerdict)
    assert verdict.headers[h.REASON] == "all 3 attempts failed, the last with ValueError: no"
    assert verdict.headers[h.TRACEBACK] == "the traceback"
    assert verdict.headers[h.HOST] == "here"
    assert verdict.headers[h.DIED] == 1000.0
    assert verdict.headers[h.ATTEMPTS] == 3
    assert verdict.headers["tenant"] == "ada"


@pytest.mark.parametrize("attempts", ["two", True, -1, float("nan"), float("inf"), 2**60, None])
def test_foreign_nonsense_in_the_headers_counts_as_absent(attempts: object) -> None:
    nonsense = message()
    nonsense.headers[h.ATTEMPTS] = attempts  # type: ignore[assignment]
    nonsense.headers[h.FIRST_FAILED] = attempts  # type: ignore[assignment]
    verdict = after(FailureKind.FAILED, nonsense)
    assert isinstance(verdict, RescheduleVerdict)
    assert verdict.headers[h.ATTEMPTS] == 1


def test_drop_acknowledges_the_event() -> None:
    assert after(FailureKind.DROP, message()) == AckVerdict()


def test_retry_delays_the_event_without_counting_an_attempt() -> None:
    verdict = after(FailureKind.RETRY, message(attempts=2), 7.0)
    assert isinstance(verdict, RescheduleVerdict)
    assert verdict.delay == 7.0
    assert verdict.headers[h.ATTEMPTS] == 2


def test_bury_makes_a_dead_letter_with_the_handlers_reason() -> None:
    verdict = after(FailureKind.BURY, message())
    assert isinstance(verdict, BuryVerdict)
    assert verdict.headers[h.REASON] == "the handler buried it: ValueError: no"


def test_an_undecodable_event_is_buried() -> None:
    verdict = after(FailureKind.UNDECODABLE, message())
    assert isinstance(verdict, BuryVerdict)


def test_a_counted_retry_is_a_failure_after_the_pause_that_the_worker_wants() -> None:
    busy = FailedAttempt(FailureKind.RETRY, ErrorInfo.from_stored("busy"), "", 60.0, 0.1, max_attempts=3)
    first = after_failure(message(), busy, LIMITS, NOW)
    assert isinstance(first, RescheduleVerdict)
    assert (first.delay, first.headers[h.ATTEMPTS]) == (60.0, 1)
    last = after_failure(message(attempts=2), busy, LIMITS, NOW)
    assert isinstance(last, BuryVerdict)
    assert last.headers[h.REASON] == "all 3 attempts failed, the last with busy"


def test_a_newer_version_waits_for_newer_workers() -> None:
    """It has not begun, so no attempt is counted, however many are allowed."""
    first = after(FailureKind.NEWER, message(attempts=2, suspect=True))
    assert isinstance(first, RescheduleVerdict)
    assert (first.delay, first.headers[h.NEWER_SINCE], first.headers[h.ATTEMPTS]) == (3.75, 1000.0, 2)
    assert first.headers[h.LAST_ERROR] == "waits for newer code: ValueError: no"
    assert h.SUSPECT not in first.headers
    later = after(FailureKind.NEWER, message(newer_since=1000.0 - 86_399))
    assert isinstance(later, RescheduleVerdict)
    assert later.delay == 225.0
    last = after(FailureKind.NEWER, message(newer_since=1000.0 - 86_400))
    assert isinstance(last, BuryVerdict)
    assert h.text(last.headers, h.REASON) == "no worker with newer code came within a day: ValueError: no"


@pytest.mark.parametrize("kind", [FailureKind.FAILED, FailureKind.RETRY])
def test_an_event_that_has_begun_has_found_its_code(kind: FailureKind) -> None:
    verdict = after(kind, message(newer_since=990.0))
    assert isinstance(verdict, RescheduleVerdict)
    assert h.NEWER_SINCE not in verdict.headers
    crashed = after_crash(message(newer_since=990.0), EXITED, LIMITS, NOW)
    assert isinstance(crashed, RescheduleVerdict)
    assert h.NEWER_SINCE not in crashed.headers


def test_an_event_with_a_key_waits_in_its_place_for_newer_code() -> None:
    limits = structs.replace(LIMITS, in_place=True)
    verdict = after_failure(
        message(generation=4, newer_since=1.0),
        FailedAttempt(FailureKind.NEWER, ErrorInfo.from_stored("no"), "", 0.0, 0.1),
        limits,
        NOW,
    )
    assert isinstance(verdict, RescheduleVerdict)
    assert verdict.headers[h.GENERATION] == 4


def test_a_failure_clears_a_suspicion() -> None:
    verdict = after(FailureKind.FAILED, message(suspect=True))
    assert isinstance(verdict, RescheduleVerdict)
    assert h.SUSPECT not in verdict.headers


def test_kills_at_the_time_limit_do_not_count_towards_max_crashes() -> None:
    event, limits = message(), RetryOptions(max_attempts=10, backoff=4.0, max_crashes=2)
    for cause in (OVERDUE, OVERDUE, EXITED, OVERDUE):
        verdict = after_crash(event, cause, limits, NOW)
        assert isinstance(verdict, RescheduleVerdict)
        event = Message(event.id, event.body, verdict.headers, event.published)
    last = after_crash(event, EXITED, limits, NOW)
    assert isinstance(last, BuryVerdict)
    assert last.headers[h.REASON] == "it killed 2 executors; the last exited with status 3"


def test_a_crash_is_an_attempt() -> None:
    first = after_crash(message(attempts=1), SEGFAULT, LIMITS, NOW)
    assert isinstance(first, RescheduleVerdict)
    assert (first.headers[h.CRASHES], first.headers[h.ATTEMPTS]) == (1, 2)
    assert first.headers[h.LAST_ERROR] == "its executor was killed by signal SIGSEGV"
    second = after_crash(message(crashes=1), EXITED, LIMITS, NOW)
    assert isinstance(second, BuryVerdict)
    assert second.headers[h.REASON] == "it killed 2 executors; the last exited with status 3"
    last = after_crash(message(attempts=2), EXITED, LIMITS, NOW)
    assert isinstance(last, BuryVerdict)
    assert last.headers[h.REASON] == "all 3 attempts failed; in the last its executor exited with status 3"


def test_bury_counts_as_an_attempt() -> None:
    verdict = after(FailureKind.BURY, message(attempts=1))
    assert isinstance(verdict, BuryVerdict)
    assert verdict.headers[h.ATTEMPTS] == 2


def test_an_oversized_event_is_buried_with_its_size() -> None:
    verdict = bury_oversized(message(), 1, NOW)
    assert isinstance(verdict, BuryVerdict)
    assert verdict.headers[h.REASON] == "it is 2 bytes, the queue's max_bytes is 1"


def test_a_suspect_is_marked_and_nothing_counted() -> None:
    verdict = mark_suspect(message())
    assert isinstance(verdict, RescheduleVerdict)
    assert (verdict.delay, verdict.headers[h.SUSPECT]) == (0.0, True)
    assert h.ATTEMPTS not in verdict.headers
    assert h.CRASHES not in verdict.headers


def test_a_revived_letter_starts_anew() -> None:
    dead = after(FailureKind.FAILED, message(attempts=2, crashes=1))
    assert isinstance(dead, BuryVerdict)
    assert h.for_requeue(dead.headers) == {"tenant": "ada", h.GENERATION: 3}


def test_an_ordered_event_is_retried_in_place_until_its_last_attempt() -> None:
    limits = structs.replace(LIMITS, in_place=True)
    fails = message(generation=4)
    verdict = after(FailureKind.FAILED, fails, limits=limits)
    assert isinstance(verdict, RescheduleVerdict)
    assert verdict.delay == 2.0
    assert verdict.headers == {
        **fails.headers,
        h.ATTEMPTS: 1,
        h.FIRST_FAILED: 1000.0,
        h.LAST_ERROR: "ValueError: no",
        h.TRACEBACK: "the traceback",
    }
    verdict = after(FailureKind.RETRY, message(), 3600.0, limits)
    assert isinstance(verdict, RescheduleVerdict)
    assert verdict.delay == 3600.0
    assert h.GENERATION not in verdict.headers
    buried = after(FailureKind.FAILED, message(attempts=limits.max_attempts - 1), limits=limits)
    assert isinstance(buried, BuryVerdict)


ASKED: dict[str, str | float] = {"reply_to": "here", "deadline": 1010.0}


@pytest.mark.parametrize(
    "kind", [FailureKind.FAILED, FailureKind.UNDECODABLE, FailureKind.NEWER, FailureKind.DROP, FailureKind.EXPIRED]
)
def test_a_request_that_fails_is_done(kind: FailureKind) -> None:
    assert after(kind, message(**ASKED)) == AckVerdict()


def test_a_request_is_retried_up_to_its_deadline() -> None:
    retried = message(generation=1, retries=1, last_error="ValueError: no", **ASKED)
    assert after(FailureKind.RETRY, message(**ASKED), 9.9) == RescheduleVerdict(retried.headers, 9.9)
    assert after(FailureKind.RETRY, message(**ASKED), 10.0) == AckVerdict()
    assert isinstance(after(FailureKind.RETRY, message(reply_to="here"), 1e6), RescheduleVerdict)


def test_a_buried_request_loses_its_reply_headers() -> None:
    for verdict in (
        after(FailureKind.BURY, message(**ASKED, correlation_id="7")),
        after_crash(message(**ASKED, crashes=1), SEGFAULT, LIMITS, NOW),
    ):
        assert isinstance(verdict, BuryVerdict)
        assert not {h.REPLY_TO, h.DEADLINE, h.CORRELATION} & verdict.headers.keys()


@pytest.mark.parametrize(
    ("kind", "error", "name", "text"),
    [
        (FailureKind.FAILED, "shop.NoSuchUser: no user 7: nobody", "shop.NoSuchUser", "no user 7: nobody"),
        (FailureKind.FAILED, "KeyboardInterrupt", "KeyboardInterrupt", ""),
        (FailureKind.UNDECODABLE, "Expected `int`", "BadBody", "Expected `int`"),
        (FailureKind.NEWER, "Expected `int`", "BadBody", "Expected `int`"),
        (FailureKind.DROP, "out of date", "Drop", "out of date"),
        (FailureKind.BURY, "no such town", "Bury", "no such town"),
        (FailureKind.RETRY, "not yet", "Retry", "not yet"),
    ],
)
def test_the_reply_to_a_failure_names_the_error(kind: FailureKind, error: str, name: str, text: str) -> None:
    assert reply_to_failure(kind, ErrorInfo.from_stored(error), AckVerdict()) == error_reply(name, text)


def test_a_retried_or_expired_request_gets_no_reply() -> None:
    assert reply_to_failure(FailureKind.RETRY, "not yet", RescheduleVerdict({}, 1.0)) is None
    assert reply_to_failure(FailureKind.EXPIRED, "too late", AckVerdict()) is None


def test_the_reply_to_a_burial_has_its_reason() -> None:
    assert reply_to_burial("Crashed", BuryVerdict({h.REASON: "it killed 3 executors"})) == error_reply(
        "Crashed", "it killed 3 executors"
    )
    assert reply_to_burial("Crashed", RescheduleVerdict({}, 1.0)) is None


def test_the_headers_say_where_and_how_the_latest_attempt_has_failed() -> None:
    event, limits, seen = message(), RetryOptions(9, 1.0, 9), []
    for step in ("charge", None, "pack", ""):
        failed = FailedAttempt(
            FailureKind.FAILED,
            ErrorInfo.from_stored("its executor is fine"),
            "",
            0.0,
            0.1,
            steps=StepReport(step or ""),
        )
        verdict = (
            after_crash(event, EXITED, limits, NOW) if step is None else after_failure(event, failed, limits, NOW)
        )
        assert isinstance(verdict, RescheduleVerdict)
        event.headers = verdict.headers
        seen.append((h.step_of(event.headers), h.has_just_crashed(event.headers)))
    assert seen == [("charge", False), ("", True), ("pack", False), ("", False)]
    assert h.has_just_crashed(message(attempts=1, crashes=1).headers)  # as a released version writes them
