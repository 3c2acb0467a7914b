import sys
from typing import Any

from django.core.management.base import BaseCommand, CommandParser

from postroom.processors.inbound_mail.accept import LARGEST, accept

# The exit statuses of sysexits.h, which mail servers understand.
EX_TEMPFAIL = 75
EX_UNAVAILABLE = 69


class Command(BaseCommand):
    """Accepts one mail on standard input, for mail servers that pipe each mail to a program."""

    help = "Receives the mail on its standard input. Status 75 asks the mail server to try again later."
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("recipient", help="the address that the mail is for")
        parser.add_argument(
            "--sender", required=True, help="the envelope's sender; empty if a program wrote the mail"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Publishes the mail. Exits with status 0 once it is durably stored, 75 after a temporary failure, and 69 if
        it is refused."""
        content = sys.stdin.buffer.read(LARGEST + 1)
        (reply,) = accept(options["sender"].strip("<>"), [options["recipient"]], content)
        if not reply.startswith("2"):
            self.stdout.write(reply[4:])  # Postfix includes this text in its bounce
            sys.exit(EX_TEMPFAIL if reply.startswith("4") else EX_UNAVAILABLE)
