"""Notifies people of errors, by mail and by the signal ``errors_reported``.

A new error, or one that returns after it was resolved, is mailed at once. The next mail follows ten minutes later at
the earliest, and covers all errors that are new by then. Known errors are listed in a daily digest.

New errors sent with the public key have separate mails and intervals, so forged ones cannot delay the site's."""

import time

from django.conf import settings
from django.core import mail as django_mail
from django.core.mail.backends import smtp
from django.db.models import F

from postroom import queue_json_publish
from postroom.django.toolkit import atomic_for, safe
from postroom.processors.rows import lock, lock_sqlite

from .models import ErrorKind, ErrorMail
from .queues import About, NotificationMail, NotificationRequest, error_news
from .signals import errors_reported

MAIL_INTERVAL = 600.0
DIGEST_DELAY = 86400.0
MAX_ERRORS_PER_MAIL = 20
SMTP_TIMEOUT = 60.0
"""Seconds that an SMTP server may take to reply, unless Django's settings give a timeout."""


def schedule_mail(about: About) -> None:
    """Schedules the next mail of a category by publishing a delayed event, unless one is already scheduled. Call it
    in the transaction that stores the errors."""
    [mail] = lock(ErrorMail, [ErrorMail(about=about, planned=0)])
    now = time.time()
    if mail.planned > now:
        return
    mail.planned = now + DIGEST_DELAY if about == "digest" else max(now, mail.planned + MAIL_INTERVAL)
    mail.save()
    queue_json_publish(error_news, NotificationRequest(about), delay=mail.planned - now)


def announce(about: About) -> None:
    """Marks the pending errors of a category as notified, publishes their mail, and sends the signal.

    The signal follows the commit, so its receivers hold no lock, and no retry sends it again."""
    digest = about == "digest"
    with atomic_for(ErrorKind):
        errors = _lock_pending(about)
        if not errors:
            return
        ErrorKind.objects.filter(pk__in=[error.pk for error in errors]).update(news="", told=F("count"))
        if _recipients():
            mail = NotificationMail(_subject(errors, digest=digest), _body(errors))
            queue_json_publish(error_news, NotificationRequest(about, mail))
    errors_reported.send_robust(None, errors=errors, digest=digest)


def send_mail(mail: NotificationMail) -> None:
    """Sends the mail with the project's default backend. Raises what that raises."""
    backend = django_mail.mailers.default
    if isinstance(backend, smtp.EmailBackend) and backend.timeout is None:
        backend.timeout = SMTP_TIMEOUT  # Otherwise only the kill of the process would end the wait.
    backend.send_messages([django_mail.EmailMultiAlternatives(mail.subject, mail.body, to=_recipients())])


def _recipients() -> list[str]:
    return getattr(settings, "ERRORS_MAIL_TO", [])


def _lock_pending(about: About) -> list[ErrorKind]:
    """Locks and returns the errors of a category that await a notification, the most important first."""
    lock_sqlite(ErrorKind)
    pending = ErrorKind.objects.select_for_update().order_by("kind")
    if about == "digest":
        pending = pending.filter(resolved=None, news="", count__gt=F("told"))
    else:
        pending = pending.filter(public=about == "public").exclude(news="")
    # The site's own errors come first, so that forged ones cannot push them out of a digest.
    return sorted(pending, key=lambda error: (error.public, error.told - error.count))


def _subject(errors: list[ErrorKind], digest: bool) -> str:
    if digest:
        return f"{len(errors)} known error{'s' * (len(errors) > 1)} again"
    if len(errors) > 1:
        return f"{len(errors)} new errors"
    begin = "An error is back" if errors[0].news == "returned" else "New error"
    return f"{begin}: {safe(str(errors[0]))}"


def _body(errors: list[ErrorKind]) -> str:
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
