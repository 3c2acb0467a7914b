import argparse
import sys
from typing import Any

from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError, CommandParser

from postroom.base.settings import DJANGO
from postroom.base.system.standard_output import stdout_to_stderr
from postroom.base.text.guesses import command_hint, wrong_flag_message
from postroom.cli.main import command_list, main
from postroom.cli.verbs import VERBS, by_manage
from postroom.django.management.commands import process_queue
from postroom.django.management.options import add_skip_checks, in_process_verb
from postroom.django.management.reexec import replace_process

PROJECT_OPTIONS = ("settings", "pythonpath", "configuration")  # django-configurations adds the last one.


class Command(BaseCommand):
    """Runs a verb with this project as its application."""

    help = command_list("manage.py postroom", "[--broker URL] [--settings MODULE]")
    requires_system_checks = ()

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        return super().create_parser(prog_name, subcommand, add_help=False, **kwargs)

    def print_help(self, prog_name: str, subcommand: str) -> None:
        self.stdout.write(self.help)

    def add_arguments(self, parser: CommandParser) -> None:
        add_skip_checks(parser)
        parser.add_argument("-h", "--help", action="store_true")
        parser.add_argument("verb", metavar="SUBCOMMAND", nargs="?", default="")
        parser.add_argument("words", nargs=argparse.REMAINDER, metavar="…", help="the subcommand's own arguments")

    def run_from_argv(self, argv: list[str]) -> None:
        # Django has imported the settings and the models. If the output is a file or a pipe, their prints are still
        # in its buffer.
        with stdout_to_stderr():
            pass
        super().run_from_argv(argv)

    def handle(self, *args: Any, **options: Any) -> None:
        """Runs the verb with this project as its application; ``worker``, ``process_queue`` and ``run`` replace this
        process. Raises CommandError for an unknown verb, and SystemExit if the verb's status is not 0."""
        name = options["verb"].replace("-", "_")
        late_options, words = _split_options_of_django(options["words"])
        if options["help"] or (name == "help" and not words):
            self.stdout.write(self.help)
            return
        if not name:
            raise CommandError("which command? manage.py postroom --help lists them", returncode=2)
        if name not in (*VERBS, "help"):
            raise CommandError(f"there is no command {name!r}{by_manage(command_hint(name, VERBS))}", returncode=2)
        if name == "process_queue":
            if message := wrong_flag_message(words):
                raise CommandError(message, returncode=2)
            call_command(process_queue.Command(), *words)  # by name, it might be the project's own
            return
        if name in ("run", "worker"):
            replace_process(name, words)
        # These options choose the project, so the commands that `deploy` prints repeat them.
        django_options = {key: late_options.get(key) or options.get(key) for key in PROJECT_OPTIONS}
        with in_process_verb(options):
            status = main(
                [name, *words] if name == "help" else [name, "--app", DJANGO, *words], django_options=django_options
            )
        if status:
            sys.exit(status)


def _split_options_of_django(words: list[str]) -> tuple[dict[str, Any], list[str]]:
    """Returns Django's own options, such as ``--settings``, which Django has already applied, and the other words. A
    request for help is left unchanged."""
    if "-h" in words or "--help" in words:
        return {}, words  # the help that is wanted is the verb's
    parser = BaseCommand().create_parser("manage.py", "postroom")
    parser.allow_abbrev = False
    options, other_words = parser.parse_known_args(words)
    return vars(options), other_words
