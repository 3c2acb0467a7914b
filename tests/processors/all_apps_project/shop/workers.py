"""The shop's code that workers call."""

from django.core import mail
from django.dispatch import receiver

from postroom import job
from postroom.processors.email import mail_refused
from postroom.processors.errors.signals import errors_reported

from .steps import note, work_on

QUEUED_BACKEND = "postroom.processors.email.EmailBackend"


def send_mail(recipient, body="Hello"):
    mail.get_connection(QUEUED_BACKEND).send_messages([mail.EmailMessage("Hello", body, to=[recipient])])


@job
def send_newsletter(recipient: str) -> None:
    send_mail(recipient)
    note(f"queued {recipient}")


@receiver(mail_refused)
def note_refusal(recipient, **details):
    note(f"refused {recipient}")


@receiver(errors_reported)
def tell_chat(errors, **details):
    for error in errors:
        note(f"chat {error}")


def receive_answer(order, mail):
    order.notes += f"{mail.text}\n"
    work_on(mail.text)
    order.save()


def who_sees(users):
    for user in users:
        work_on(f"{user} is announced")
    return {}
