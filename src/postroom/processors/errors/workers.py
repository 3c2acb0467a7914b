"""The handlers that apply source maps, store errors, and send notifications."""

import logging
from collections import defaultdict
from dataclasses import replace

import msgspec
from django.db.models import F
from django.db.models.lookups import GreaterThan

from postroom import BatchWorker, assign_queue, current_event, queue_json_publish
from postroom.django.toolkit import atomic_for, on_primary, postroom_database
from postroom.processors.rows import lock

from .kinds import innermost
from .models import ErrorKind, ErrorSample
from .notifications import SMTP_TIMEOUT, announce, schedule_mail, send_mail
from .old_data import is_same_error
from .queues import About, ErrorOccurrences, NotificationRequest, Report, browser_errors, error_news, errors
from .redaction import redacted
from .sentry_event import INFO_LEVELS
from .source_maps import with_sources

log = logging.getLogger("postroom")

MAX_KINDS, MAX_PUBLIC_KINDS = 10_000, 1_000
"""The number of stored kinds of the site's own errors, and of those sent with the public key: see
``_evict_kinds``."""
MAX_SAMPLES, MAX_PUBLIC_SAMPLES = 10, 3
"""The number of reports kept for each kind of the site's own errors, and of those sent with the public key."""
MAX_TOTAL_PUBLIC_SAMPLES = 1_000
"""The total number of reports kept of errors sent with the public key. Each has up to 45,000 bytes, including code
from source maps, so untrusted clients can store 45 MB."""
MAX_RELEASES = 20


@assign_queue(error_news, concurrency=8, timeout=2 * SMTP_TIMEOUT)
def send_news(event: NotificationRequest) -> None:
    """Announces the errors that have become due, or sends their mail.

    Several events run at once, so that mails that wait for a silent server delay no other error. There is no
    ``once=True``, because its transaction would lock SQLite while a mail is sent."""
    if event.mail is None:
        announce(event.about)
    else:
        send_mail(event.mail)


@assign_queue(browser_errors, timeout=60)
def find_sources(event: ErrorOccurrences) -> None:
    """Applies source maps to an error, and republishes it to the queue ``errors``. It runs without a transaction,
    because it can be slow and would block all other writers on SQLite."""
    queue_json_publish(errors, with_sources(event), event_id=current_event().id)


@assign_queue(errors, batch_size=100, batch_seconds=0.2, once=True, using=postroom_database(), timeout=60)
class ErrorWorker(BatchWorker[ErrorOccurrences]):
    """Stores errors and schedules their notifications. With ``once=True``, each batch is a transaction, and an event
    that is delivered twice is counted once."""

    def consume_batch(self, events: list[ErrorOccurrences]) -> None:
        events = [replace(event, report=redacted(event.report)) for event in events]
        with atomic_for(ErrorKind):
            by_kind = _group_by_kind(events)
            _evict_kinds(by_kind)
            kinds = lock(ErrorKind, [_new_kind(kind, group[0]) for kind, group in by_kind.items()])
            for kind in kinds:
                _add_occurrences(kind, by_kind[kind.kind])
                kind.save(update_fields=UPDATED_FIELDS)  # bulk_update takes five times as long
            _add_samples(by_kind)
            for category in sorted({_mail_category(kind) for kind in kinds}):
                schedule_mail(category)


UPDATED_FIELDS = (
    "title",
    "message",
    "place",
    "count",
    "first_seen",
    "last_seen",
    "resolved",
    "news",
    "told",
    "releases",
)


def _group_by_kind(events: list[ErrorOccurrences]) -> dict[str, list[ErrorOccurrences]]:
    """Returns the events grouped by the key of the ErrorKind that counts them. An error that release 0.1 or
    0.2 has stored keeps that release's key."""
    # Each event has three keys: the current one, that of release 0.2, and that of 0.1. An older event lacks the
    # newer kinds, and repeats the newest that it has.
    keys = [
        [_key(event, kind or event.kind) for kind in (event.masked or event.same, event.same, event.kind)]
        for event in events
    ]
    changed = {key for event_keys in keys if len(set(event_keys)) > 1 for key in event_keys}
    stored = set(on_primary(ErrorKind.objects).filter(kind__in=changed).values_list("kind", flat=True))
    by_kind: defaultdict[str, list[ErrorOccurrences]] = defaultdict(list)
    for event, (key, key_0_2, key_0_1) in zip(events, keys, strict=True):
        if key not in stored and key_0_2 in stored:
            key = key_0_2
        elif key not in stored and key_0_1 in stored and _matches_latest_sample(key_0_1, event):
            key = key_0_1
        by_kind[key].append(event)
    return by_kind


def _key(event: ErrorOccurrences, kind: str) -> str:
    """Returns the primary key for a kind. Errors sent with the public key get a prefix, so that forged ones cannot
    alter the site's own."""
    return f"p{kind[:31]}" if event.public else kind


def _matches_latest_sample(kind: str, event: ErrorOccurrences) -> bool:
    """Returns whether an error belongs to a kind that release 0.1 has stored.

    That release may have grouped different errors as one, so the error must match the kind's latest sample. An error
    without an exception, or a kind without samples, always matches."""
    report = event.report
    sample = on_primary(ErrorSample.objects).filter(kind=kind).order_by("-pk").first() if report.exceptions else None
    if sample is None:
        return True
    return is_same_error(msgspec.json.decode(sample.report, type=Report), report)


def _evict_kinds(by_kind: dict[str, list[ErrorOccurrences]]) -> None:
    """Deletes stored kinds if the batch's new ones would exceed a limit. It deletes a tenth of the limit or more,
    starting with the oldest of those that occurred only once."""
    known = set(on_primary(ErrorKind.objects).filter(kind__in=by_kind).values_list("kind", flat=True))
    for public, limit in ((False, MAX_KINDS), (True, MAX_PUBLIC_KINDS)):
        new_count = sum(events[0].public == public for kind, events in by_kind.items() if kind not in known)
        stored = on_primary(ErrorKind.objects).filter(public=public)
        if new_count and stored.count() + new_count > limit:
            once_first = stored.exclude(kind__in=known).order_by(GreaterThan(F("count"), 1), "last_seen")
            evicted = list(once_first.values_list("kind", flat=True)[: max(new_count, limit // 10)])
            ErrorKind.objects.filter(kind__in=evicted).delete()
            log.warning(
                "%d kinds of errors were deleted from the list of errors, because it keeps at most %d. The oldest "
                "of those that occurred only once are deleted first",
                len(evicted),
                limit,
            )


def _new_kind(kind: str, event: ErrorOccurrences) -> ErrorKind:
    report = event.report
    return ErrorKind(kind=kind, title=_title(report), first_seen=report.at, last_seen=report.at, public=event.public)


def _add_occurrences(kind: ErrorKind, events: list[ErrorOccurrences]) -> None:
    """Updates a kind's counts, times, message and releases from the events, without saving it. Marks it for a
    notification if it is new or has returned, unless it is only informational."""
    latest = max(events, key=lambda event: event.last)
    if latest.report.level in INFO_LEVELS:
        kind.told = kind.count + sum(event.count for event in events)  # so it is never in a mail
    elif kind.count == 0:
        kind.news = "new"
    elif kind.resolved is not None and latest.last > kind.resolved:
        kind.news, kind.resolved = "returned", None
    if latest.report.is_given_up:  # The reason stands for the message, so it is the latest one too.
        kind.title = _title(latest.report)
    kind.message, kind.place = _message(latest.report)[:500], _place(latest.report)[:300]
    kind.first_seen = min(kind.first_seen, *(event.report.at for event in events))
    kind.last_seen = max(kind.last_seen, latest.last)
    for event in events:
        kind.count += event.count
        count, last = kind.releases.get(event.report.release, (0, 0.0))
        kind.releases[event.report.release] = [count + event.count, max(last, event.last)]
    newest = sorted(kind.releases.items(), key=lambda release: release[1][1], reverse=True)
    kind.releases = dict(newest[:MAX_RELEASES])


def _mail_category(kind: ErrorKind) -> About:
    if not kind.news:
        return "digest"
    return "public" if kind.public else "site"


def _add_samples(by_kind: dict[str, list[ErrorOccurrences]]) -> None:
    """Stores one report for each kind in the batch, and deletes the oldest samples beyond the limits."""
    samples = []
    for kind, events in by_kind.items():
        report = events[-1].report  # one of a batch is enough
        text = msgspec.json.encode(report).decode()
        samples.append(ErrorSample(kind_id=kind, at=report.at, user=report.user, report=text))
    ErrorSample.objects.bulk_create(samples)
    stored = defaultdict(list)
    newest_first = on_primary(ErrorSample.objects).order_by("-pk")
    for kind, pk in newest_first.filter(kind__in=by_kind).values_list("kind", "pk"):
        stored[kind].append(pk)
    old = []
    for kind, newest in stored.items():
        old += newest[MAX_PUBLIC_SAMPLES if by_kind[kind][0].public else MAX_SAMPLES :]
    if any(events[0].public for events in by_kind.values()):
        public = newest_first.filter(kind__public=True)
        old += public.values_list("pk", flat=True)[MAX_TOTAL_PUBLIC_SAMPLES:]
    if old:
        ErrorSample.objects.filter(pk__in=old).delete()


def _title(report: Report) -> str:
    """Returns the type of a report's exception, or the first line of a job's reason or of a log message."""
    if report.exceptions and not report.is_given_up:
        return report.exceptions[-1].type
    text = report.exceptions[-1].message if report.exceptions else report.message
    return text.partition("\n")[0][:200]


def _message(report: Report) -> str:
    """Returns the message to show for a report: that of its exception, followed by the root cause if there is one.
    Without an exception, returns the level if it is informational, and otherwise ""."""
    if not report.exceptions:
        return report.level if report.level in INFO_LEVELS else ""
    first = report.exceptions[0]
    last = report.exceptions[-1]
    if report.is_given_up and last.message == _title(report):  # The title has the whole reason.
        return "" if first is last else f"{first.type}: {first.message}"
    if first is last:
        return last.message
    return f"{last.message[:300]} ({first.type}: {first.message})"  # only the cause tells some errors apart


def _place(report: Report) -> str:
    """Returns where an error occurred: its route or task, or else its file and function, or else its URL."""
    frames = report.exceptions[-1].frames if report.exceptions else []
    frame = innermost(frames, lambda frame: frame.in_app)
    if report.place or frame is None:
        return report.place or report.url
    return f"{frame.file} in {frame.function}"
