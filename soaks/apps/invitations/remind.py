"""Sends a second, small mailing: ``python -m soaks.apps.invitations.remind``."""

import django
from django.core.mail import EmailMessage, get_connection

django.setup()
get_connection().send_messages([EmailMessage("Reminder", to=[f"member{n}@example.com"]) for n in range(20)])
