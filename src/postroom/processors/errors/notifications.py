"""Tells people about errors, by mail and by the signal ``errors_reported``.

A new error, and one that returns after somebody has resolved it, make a mail at once. Then there is a pause of ten
minutes, and after it one mail for all that are new since. Known errors are in a digest, once a day.

Errors that came with the public key have mails and pauses of their own, so a stranger cannot delay those of the
site."""

import time

from django.conf import settings
from django.core.mail import send_mail
from django.db.models import F

from postroom import queue_json_publish
from postroom.base.text.printable import safe

from .models import ErrorKind, ErrorMail
from .queues import About, News, error_news
from .signals import errors_reported

PAUSE = 600.0
DIGEST_AFTER = 86400.0
MOST_IN_MAIL = 20


def plan_mail(about: About) -> None:
    """Publishes the event for the next mail, unless it is on its way. Call it in the transaction that stores the
    news."""
    ErrorMail.objects.bulk_create([ErrorMail(about=about, planned=0)], ignore_conflicts=True)
    mail = ErrorMail.objects.select_for_update().get(about=about)
    now = time.time()
    if mail.planned > now:
        return
    mail.planned = now + DIGEST_AFTER if about == "digest" else max(now, mail.planned + PAUSE)
    mail.save()
    queue_json_publish(error_news, News(about), delay=mail.planned - now)


def send_mails(about: About) -> None:
    """Sends what people do not know yet, in one mail. Must run in a transaction."""
    unknown = ErrorKind.objects.select_for_update().order_by("kind")
    digest = about == "digest"
    if digest:
        unknown = unknown.filter(resolved=None, news="", count__gt=F("told"))
    else:
        unknown = unknown.filter(public=about == "public").exclude(news="")
    # In a digest, a stranger cannot push out those of the site.
    errors = sorted(unknown, key=lambda error: (error.public, error.told - error.count))
    if not errors:
        return
    errors_reported.send_robust(None, errors=errors, digest=digest)
    recipients = getattr(settings, "ERRORS_MAIL_TO", [])
    if recipients:
        send_mail(_subject(errors, digest), _text(errors), None, recipients)
    ErrorKind.objects.filter(pk__in=[error.pk for error in errors]).update(news="", told=F("count"))


def _subject(errors: list[ErrorKind], digest: bool) -> str:
    if digest:
        return f"{len(errors)} known error{'s' * (len(errors) > 1)} again"
    if len(errors) > 1:
        return f"{len(errors)} new errors"
    begin = "An error is back" if errors[0].news == "returned" else "New error"
    return f"{begin}: {safe(str(errors[0]))}"


def _text(errors: list[ErrorKind]) -> str:
    parts = []
    for error in errors[:MOST_IN_MAIL]:
        times = error.count - error.told
        how_often = "once" if times == 1 else f"{times} times"
        back = ", after it was resolved" if error.news == "returned" else ""
        lines = [str(error), f"{how_often}{back}, in {error.place or 'an unknown place'}", error.link]
        parts.append("\n".join(map(safe, filter(None, lines))))
    if len(errors) > MOST_IN_MAIL:
        parts.append(f"… and {len(errors) - MOST_IN_MAIL} more.")
    return "\n\n".join(parts) + "\n"
