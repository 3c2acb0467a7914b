"""Options that all of Postroom's Django commands take."""

from django.core.management.base import CommandParser


def add_skip_checks(parser: CommandParser) -> None:
    """Accepts ``--skip-checks``, which deployment scripts pass. Django adds it only to commands that run checks."""
    parser.add_argument("--skip-checks", action="store_true", help="has no effect: this command runs no checks")
