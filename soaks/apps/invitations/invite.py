"""Mails so many people, as an application does it: ``python -m soaks.apps.invitations.invite NUMBER``. Writes
how many seconds that took to the file ``seconds``. Then somebody needs a new password."""

import sys
import time

import django
from django.core.mail import EmailMessage, get_connection

from testbed.apps.record import record

django.setup()
get_connection().send_messages([EmailMessage("Hello", to=["first@example.com"])])  # connects to the broker
text = "You are invited. " * 50
started = time.perf_counter()
messages = [EmailMessage("Invitation", text, to=[f"guest{n}@example.com"]) for n in range(int(sys.argv[1]))]
get_connection().send_messages(messages)
record(str(time.perf_counter() - started), "seconds")
get_connection().send_messages([EmailMessage("Your new password", to=["single@example.com"])])
