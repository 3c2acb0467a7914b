"""Notifies people of errors, by mail and by the signal ``errors_reported``.

A new error, or one that returns after it was resolved, is mailed at once. The next mail follows ten minutes later at
the earliest, and covers all errors that are new by then. Known errors are listed in a daily digest.

New errors sent with the public key have separate mails and intervals, so forged ones cannot delay the site's."""

import time

from django.conf import settings
from django.core.mail import send_mail
from django.db.models import F

from postroom import queue_json_publish
from postroom.django.toolkit import safe

from .models import ErrorKind, ErrorMail
from .queues import About, NotificationRequest, error_news
from .signals import errors_reported

MAIL_INTERVAL = 600.0
DIGEST_DELAY = 86400.0
MAX_ERRORS_PER_MAIL = 20


def schedule_mail(about: About) -> None:
    """Schedules the next mail of a category by publishing a delayed event, unless one is already scheduled. Call it
    in the transaction that stores the errors."""
    ErrorMail.objects.bulk_create([ErrorMail(about=about, planned=0)], ignore_conflicts=True)
    mail = ErrorMail.objects.select_for_update().get(about=about)
    now = time.time()
    if mail.planned > now:
        return
    mail.planned = now + DIGEST_DELAY if about == "digest" else max(now, mail.planned + MAIL_INTERVAL)
    mail.save()
    queue_json_publish(error_news, NotificationRequest(about), delay=mail.planned - now)


def send_mails(about: About) -> None:
    """Sends the signal and one mail for the pending errors of a category, and marks them as notified. It must run in
    a transaction."""
    pending = ErrorKind.objects.select_for_update().order_by("kind")
    digest = about == "digest"
    if digest:
        pending = pending.filter(resolved=None, news="", count__gt=F("told"))
    else:
        pending = pending.filter(public=about == "public").exclude(news="")
    # The site's own errors come first, so that forged ones cannot push them out of a digest.
    errors = sorted(pending, key=lambda error: (error.public, error.told - error.count))
    if not errors:
        return
    errors_reported.send_robust(None, errors=errors, digest=digest)
    recipients = getattr(settings, "ERRORS_MAIL_TO", [])
    if recipients:
        send_mail(_subject(errors, digest=digest), _body(errors), None, recipients)
    ErrorKind.objects.filter(pk__in=[error.pk for error in errors]).update(news="", told=F("count"))


def _subject(errors: list[ErrorKind], digest: bool) -> str:
    """Returns the subject of a notification mail."""
    if digest:
        return f"{len(errors)} known error{'s' * (len(errors) > 1)} again"
    if len(errors) > 1:
        return f"{len(errors)} new errors"
    begin = "An error is back" if errors[0].news == "returned" else "New error"
    return f"{begin}: {safe(str(errors[0]))}"


def _body(errors: list[ErrorKind]) -> str:
    """Returns the body of a notification mail, which lists up to ``MAX_ERRORS_PER_MAIL`` errors."""
    parts = []
    for error in errors[:MAX_ERRORS_PER_MAIL]:
        times = error.count - error.told
        how_often = "once" if times == 1 else f"{times} times"
        back = ", after it was resolved" if error.news == "returned" else ""
        lines = [str(error), f"{how_often}{back}, in {error.place or 'an unknown place'}", error.link]
        parts.append("\n".join(map(safe, filter(None, lines))))
    if len(errors) > MAX_ERRORS_PER_MAIL:
        parts.append(f"… and {len(errors) - MAX_ERRORS_PER_MAIL} more.")
    return "\n\n".join(parts) + "\n"
