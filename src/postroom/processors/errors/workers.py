"""Keeps the tables, and sends the news."""

import logging
from collections import defaultdict

import msgspec
from django.db.models import F
from django.db.models.lookups import GreaterThan

from postroom import BatchWorker, assign_queue, current_event, queue_json_publish
from postroom.processors.hourly import hourly
from postroom.processors.rows import lock

from .keep import delete_old
from .kinds import innermost, kind_of_report
from .models import ErrorKind, ErrorSample
from .notifications import plan_mail, send_mails
from .queues import About, News, Occurred, Report, browser_errors, error_news, errors
from .sentry_event import NO_ERRORS
from .source_maps import with_sources

log = logging.getLogger("postroom")

MOST_KINDS, MOST_PUBLIC_KINDS = 10_000, 1_000
"""Of the site's own errors, and of those that came with the public key. If there are more, a tenth is deleted: first
those that occurred only once, the oldest first."""
MOST_SAMPLES, MOST_PUBLIC_SAMPLES = 10, 3
"""Reports of each kind."""
MOST_PUBLIC_SAMPLES_IN_ALL = 1_000
"""Such a report has up to 45,000 bytes with the code from source maps. So strangers can store 45 MB."""
MOST_RELEASES = 20


@assign_queue(error_news, once=True, timeout=60)
def send_news(event: News) -> None:
    send_mails(event.about)


@assign_queue(browser_errors, timeout=60)
def find_sources(event: Occurred) -> None:
    """Runs without a transaction, because this can take long, and nobody else could write to SQLite meanwhile."""
    queue_json_publish(errors, with_sources(event), event_id=current_event().id)


@assign_queue(errors, batch_size=100, batch_seconds=0.2, once=True, timeout=60)
class ErrorWorker(BatchWorker[Occurred]):
    """once=True counts an event once that arrives twice, and makes each batch a transaction."""

    def start(self) -> None:
        self._delete_old = hourly(delete_old)

    def consume_batch(self, events: list[Occurred]) -> None:
        self._delete_old()
        by_kind = _by_kind(events)
        _make_room(by_kind)
        kinds = lock(ErrorKind, [_new_kind(kind, same[0]) for kind, same in by_kind.items()])
        for kind in kinds:
            _count(kind, by_kind[kind.kind])
            kind.save(update_fields=CHANGED)  # bulk_update takes five times as long
        _add_samples(by_kind)
        for about in sorted({_about(kind) for kind in kinds}):
            plan_mail(about)


CHANGED = ("message", "place", "count", "first_seen", "last_seen", "resolved", "news", "told", "releases")


def _by_kind(events: list[Occurred]) -> dict[str, list[Occurred]]:
    """Returns the events by the key of the ErrorKind in which they are counted. An error that an earlier release has
    stored goes on under that release's key."""
    keys = [
        [_key(event, kind or event.kind) for kind in (event.masked or event.same, event.same, event.kind)]
        for event in events
    ]
    changed = {key for each in keys if len(set(each)) > 1 for key in each}
    stored = set(ErrorKind.objects.filter(kind__in=changed).values_list("kind", flat=True))
    by_kind: defaultdict[str, list[Occurred]] = defaultdict(list)
    for event, (key, second, first) in zip(events, keys, strict=True):
        if key not in stored and second in stored:
            key = second
        elif key not in stored and first in stored and _is_latest(first, event):
            key = first
        by_kind[key].append(event)
    return by_kind


def _key(event: Occurred, kind: str) -> str:
    """A stranger cannot change the site's own errors, because theirs have other keys."""
    return f"p{kind[:31]}" if event.public else kind


def _is_latest(kind: str, event: Occurred) -> bool:
    """Whether this error goes on in a kind that the first release has stored. It may have stored several different
    errors as one; then only the latest of them goes on there."""
    report = event.report
    sample = ErrorSample.objects.filter(kind=kind).order_by("-pk").first() if report.exceptions else None
    if sample is None:
        return True
    latest = msgspec.json.decode(sample.report, type=Report)
    return kind_of_report(latest) == kind_of_report(report) or _functions(latest) == _functions(report)


def _functions(report: Report) -> list[tuple[str, list[tuple[str, str]]]]:
    """All that were running."""
    return [(each.type, [(frame.file, frame.function) for frame in each.frames]) for each in report.exceptions]


def _make_room(by_kind: dict[str, list[Occurred]]) -> None:
    known = set(ErrorKind.objects.filter(kind__in=by_kind).values_list("kind", flat=True))
    for public, most in ((False, MOST_KINDS), (True, MOST_PUBLIC_KINDS)):
        new = sum(events[0].public == public for kind, events in by_kind.items() if kind not in known)
        stored = ErrorKind.objects.filter(public=public)
        if new and stored.count() + new > most:
            once_first = stored.exclude(kind__in=known).order_by(GreaterThan(F("count"), 1), "last_seen")
            old = list(once_first.values_list("kind", flat=True)[: max(new, most // 10)])
            ErrorKind.objects.filter(kind__in=old).delete()
            log.warning("%d kinds of errors were deleted, because there are more than %d", len(old), most)


def _new_kind(kind: str, event: Occurred) -> ErrorKind:
    report = event.report
    title = report.exceptions[-1].type if report.exceptions else report.message.partition("\n")[0][:200]
    return ErrorKind(kind=kind, title=title, first_seen=report.at, last_seen=report.at, public=event.public)


def _count(kind: ErrorKind, events: list[Occurred]) -> None:
    latest = max(events, key=lambda event: event.last)
    if latest.report.level in NO_ERRORS:
        kind.told = kind.count + sum(event.count for event in events)  # so it is never in a mail
    elif kind.count == 0:
        kind.news = "new"
    elif kind.resolved is not None and latest.last > kind.resolved:
        kind.news, kind.resolved = "returned", None
    kind.message, kind.place = _message(latest.report)[:500], _place(latest.report)[:300]
    kind.first_seen = min(kind.first_seen, *(event.report.at for event in events))
    kind.last_seen = max(kind.last_seen, latest.last)
    for event in events:
        kind.count += event.count
        count, last = kind.releases.get(event.report.release, (0, 0.0))
        kind.releases[event.report.release] = [count + event.count, max(last, event.last)]
    newest = sorted(kind.releases.items(), key=lambda release: release[1][1], reverse=True)
    kind.releases = dict(newest[:MOST_RELEASES])


def _about(kind: ErrorKind) -> About:
    if not kind.news:
        return "digest"
    return "public" if kind.public else "site"


def _add_samples(by_kind: dict[str, list[Occurred]]) -> None:
    samples = []
    for kind, events in by_kind.items():
        report = events[-1].report  # one of a batch is enough
        text = msgspec.json.encode(report).decode()
        samples.append(ErrorSample(kind_id=kind, at=report.at, user=report.user, report=text))
    ErrorSample.objects.bulk_create(samples)
    stored = defaultdict(list)
    for kind, pk in ErrorSample.objects.filter(kind__in=by_kind).order_by("-pk").values_list("kind", "pk"):
        stored[kind].append(pk)
    old = []
    for kind, newest in stored.items():
        old += newest[MOST_PUBLIC_SAMPLES if by_kind[kind][0].public else MOST_SAMPLES :]
    if any(events[0].public for events in by_kind.values()):
        public = ErrorSample.objects.filter(kind__public=True).order_by("-pk")
        old += public.values_list("pk", flat=True)[MOST_PUBLIC_SAMPLES_IN_ALL:]
    if old:
        ErrorSample.objects.filter(pk__in=old).delete()


def _message(report: Report) -> str:
    if not report.exceptions:
        return report.level if report.level in NO_ERRORS else ""
    first, last = report.exceptions[0], report.exceptions[-1]
    if first is last:
        return last.message
    return f"{last.message[:300]} ({first.type}: {first.message})"  # only the cause tells some errors apart


def _place(report: Report) -> str:
    frames = report.exceptions[-1].frames if report.exceptions else []
    frame = innermost(frames, lambda frame: frame.in_app)
    if report.place or frame is None:
        return report.place or report.url
    return f"{frame.file} in {frame.function}"
