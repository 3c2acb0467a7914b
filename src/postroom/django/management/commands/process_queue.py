from collections.abc import Iterator
from typing import Any

from django.core.management.base import BaseCommand, CommandParser

from postroom.base.text.guesses import wrong_flag_message
from postroom.cli import process_queue
from postroom.cli.main import add_broker_argument
from postroom.django.management.options import add_skip_checks
from postroom.django.management.reexec import replace_process

_ZULIP_OPTIONS = ("queue_name", "multi_threaded", "worker_num")  # these flags have underscores


class Command(BaseCommand):
    """Replaces this process by a consumer, so ``handle`` never returns."""

    help = process_queue.__doc__ or ""
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        add_skip_checks(parser)
        add_broker_argument(parser)
        process_queue.add_arguments(parser)

    def run_from_argv(self, argv: list[str]) -> None:
        if message := wrong_flag_message(argv[2:]):
            self.stderr.write(message)
            raise SystemExit(2)
        super().run_from_argv(argv)

    def handle(self, *args: Any, **options: Any) -> None:
        django_options = vars(BaseCommand().create_parser("manage.py", "process_queue").parse_args([]))
        own_options = {name: value for name, value in options.items() if name not in django_options}
        replace_process(
            "process_queue", [word for name, value in own_options.items() for word in _words(name, value)]
        )


def _words(name: str, value: Any) -> Iterator[str]:
    """Yields the command-line words for a parsed option: one for each item of a list, and none for None or False."""
    flag = f"--{name if name in _ZULIP_OPTIONS else name.replace('_', '-')}"
    if value is True:
        yield flag
    elif isinstance(value, list):
        for item in value:
            yield f"{flag}={item}"
    elif isinstance(value, tuple):  # HOST:PORT
        yield f"{flag}={':'.join(map(str, value))}"
    elif value is not None and value is not False:
        yield f"{flag}={value}"
