"""Rebuilds Django's message from a payload."""

from email import message_from_bytes, policy
from email.message import EmailMessage as ParsedMail
from typing import Any

from django.core.mail import EmailAlternative, EmailMultiAlternatives

from .attributes import unpack
from .queues import Mail


class QueuedMessage(EmailMultiAlternatives):
    """The Django message rebuilt from a payload. It has the same Message-ID and date in every attempt."""

    def __init__(self, mail: Mail) -> None:
        super().__init__(
            mail.subject,
            mail.body,
            mail.sender,
            mail.to,
            bcc=mail.bcc,
            cc=mail.cc,
            reply_to=mail.reply_to,
            headers=mail.headers,
            alternatives=[*mail.alternatives],
        )
        for attachment in mail.attachments:
            if attachment.part:
                self.attach(_parse_mime(attachment.part))
            else:
                self.attach(
                    attachment.name, attachment.data if attachment.text is None else attachment.text, attachment.type
                )
        vars(self).update(mail.options | {name: unpack(value) for name, value in mail.typed.items()})
        self.alternatives = [EmailAlternative(*pair) for pair in self.alternatives]
        self._mail = mail
        # A mail that was stored under Django 5.2 can have these attributes, which Django now refuses.
        self._subtypes = {kind: vars(self).pop(f"{kind}_subtype", kind) for kind in ("mixed", "alternative")}

    def message(self, **kwargs: Any) -> Any:
        """Returns the MIME message, with the payload's Date and Message-ID unless the application has set its own.

        Providers' backends do not call this, so they get only the headers that the application has set."""
        if self._mail.whole:
            return _parse_mime(self._mail.whole)
        original_headers = self.extra_headers
        headers = {"Date": self._mail.date, "Message-ID": self._mail.message_id}
        for name in original_headers:
            headers = {other: value for other, value in headers.items() if other.lower() != name.lower()}
            headers[name] = (_UnfoldedHeader if name == _UnfoldedHeader.name else str)(original_headers[name])
        self.extra_headers = headers
        try:
            message = super().message(**kwargs)
        finally:
            self.extra_headers = original_headers
        self._restore_subtypes(message)
        return message

    def _restore_subtypes(self, message: Any) -> None:
        """Gives the containers of the attachments and of the alternatives the subtypes that the mail was stored
        with."""
        containers = {"mixed": message} if self.attachments else {}
        if self.alternatives:
            containers["alternative"] = message.get_payload(0) if self.attachments else message
        for kind, container in containers.items():
            if self._subtypes[kind] != kind:
                container.replace_header("Content-Type", f"multipart/{self._subtypes[kind]}")


class _UnfoldedHeader(str):
    """A List-Unsubscribe value that is written on one line.

    Python would fold a long link into encoded words, which mail clients cannot read. It leaves the folding to a
    value that has ``name`` and ``fold``."""

    name = "List-Unsubscribe"

    def fold(self, *, policy: policy.Policy) -> str:
        return f"{self.name}: {self}{policy.linesep}"


def _parse_mime(content: bytes) -> Any:
    """Parses a mail or a MIME part into the message class that Django uses."""
    return message_from_bytes(content, _class=ParsedMail, policy=policy.default)
