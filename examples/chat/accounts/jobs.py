"""Housekeeping on a schedule, which needs no cron."""

from django.core.management import call_command

from postroom import job


@job(every="1h")
def delete_expired_sessions() -> None:
    call_command("clearsessions")
