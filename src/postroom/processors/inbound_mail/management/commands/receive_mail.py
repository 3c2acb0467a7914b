import sys
from typing import Any

from django.core.management.base import BaseCommand, CommandParser

from postroom.processors.inbound_mail.accept import LARGEST, accept

TRY_AGAIN = 75  # EX_TEMPFAIL and EX_UNAVAILABLE of sysexits.h, which mail servers know
REFUSED = 69


class Command(BaseCommand):
    """For mail servers that give a mail to a program."""

    help = "Receives the mail on its standard input. Status 75 asks the mail server to try again later."
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("recipient", help="the address that the mail is for")
        parser.add_argument(
            "--sender", required=True, help="the envelope's sender; empty if a program wrote the mail"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Ends with status 0 when the mail is safe."""
        content = sys.stdin.buffer.read(LARGEST + 1)
        (reply,) = accept(options["sender"].strip("<>"), [options["recipient"]], content)
        if not reply.startswith("2"):
            self.stdout.write(reply[4:])  # Postfix puts it into its answer
            sys.exit(TRY_AGAIN if reply.startswith("4") else REFUSED)
