"""Retries come soon, so that the soak does not take an hour."""

from postroom.processors.email.queues import bulk_emails

bulk_emails.backoff = 1.0
