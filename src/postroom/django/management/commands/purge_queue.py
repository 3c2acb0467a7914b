import sys
from argparse import Namespace
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from postroom.base.settings import DJANGO
from postroom.cli import purge_queue
from postroom.cli.errors import UsageError
from postroom.cli.main import add_broker_argument
from postroom.cli.verbs import typed
from postroom.django.management.options import add_skip_checks, in_process_verb
from postroom.errors import PostroomError


class Command(BaseCommand):
    help = purge_queue.__doc__ or ""
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        add_skip_checks(parser)
        add_broker_argument(parser)
        purge_queue.add_arguments(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        """Runs ``postroom purge_queue`` for this project. Raises its errors as CommandError, and SystemExit if its
        status is not 0."""
        with in_process_verb(options):
            try:
                status = purge_queue.run(Namespace(app=DJANGO, **options))
            except PostroomError as error:
                raise CommandError(typed(str(error))) from error
            except UsageError as error:
                raise CommandError(str(error), returncode=2) from error
        if status:
            sys.exit(status)
