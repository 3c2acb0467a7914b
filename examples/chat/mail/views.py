"""Shows the mails of the development mail server, and answers them as a mail program does."""

import smtplib
from datetime import UTC, datetime
from email.message import EmailMessage
from email.utils import make_msgid

from django.conf import settings
from django.contrib import messages
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.views.decorators.http import require_GET, require_http_methods

from accounts.once import once
from mail.context import has_mailbox
from mail.store import Mail, Store

A_PAGE = 30


@require_GET
def mailbox(request: HttpRequest) -> HttpResponse:
    store = _store()
    to = request.GET.get("to", "").strip()[:254]
    before = request.GET.get("before", "")
    mails = store.newest(
        to, int(before) if before.isascii() and before.isdigit() and len(before) < 19 else 1 << 62, A_PAGE + 1
    )
    shown = mails[:A_PAGE]
    context = {
        "mails": [_row(mail) for mail in shown],
        "total": store.count(),
        "to": to,
        "older": shown[-1].number if len(mails) > A_PAGE else None,
    }
    return render(request, "mail/mailbox.html", context)


@require_http_methods(["GET", "POST"])
@once
def letter(request: HttpRequest, number: int) -> HttpResponse:
    mail = _mail(number)
    answers_to = str(mail.message.get("Reply-To", ""))
    if request.method == "POST" and answers_to:
        _answer(mail, answers_to, request.POST.get("text", ""))
        messages.success(request, "Your answer is on its way.")
        return redirect("letter", number)
    context = {"from": mail.sender, "text": mail.text, "html": mail.html, "answers_to": answers_to}
    return render(request, "mail/letter.html", _row(mail) | context)


@require_GET
def letter_as_html(request: HttpRequest, number: int) -> HttpResponse:
    policy = "default-src 'none'; style-src 'unsafe-inline'; sandbox"  # it may have any content
    return HttpResponse(_mail(number).html, headers={"Content-Security-Policy": policy})


def _answer(mail: Mail, to: str, text: str) -> None:
    """As the person who got the mail. A real mail server would pass it on to the chat, also over LMTP."""
    answer = EmailMessage()
    answer["From"], answer["To"], answer["Subject"] = mail.to, to, f"Re: {mail.subject}"
    answer["Message-ID"] = make_msgid(domain="localhost")
    caught = datetime.fromtimestamp(mail.caught, UTC)
    old = "\n".join(f"> {line}" for line in mail.text.splitlines())
    answer.set_content(f"{text}\n\nOn {caught:%d %B %Y at %H:%M}, {mail.sender} wrote:\n{old}\n")
    with smtplib.LMTP("127.0.0.1", settings.LMTP_PORT) as server:
        server.send_message(answer)


def _mail(number: int) -> Mail:
    mail = _store().get(number)
    if mail is None:
        raise Http404(f"there is no mail {number}")
    return mail


def _store() -> Store:
    if not has_mailbox():
        raise Http404("there is no mail catcher here")
    return Store(settings.MAIL_STORE)


def _row(mail: Mail) -> dict[str, object]:
    caught = datetime.fromtimestamp(mail.caught, UTC)
    return {"number": mail.number, "to": mail.to, "subject": mail.subject, "caught": caught}
