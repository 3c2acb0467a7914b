"""Prints a configuration file for supervisord, systemd, cron, Nagios or Prometheus, made from your queues and
settings."""

from typing import Any

from .app_and_broker import application_for
from .input import add_grace, add_pool_size, pool_flags

OUTPUTS = ("supervisor", "systemd", "cron", "nagios", "prometheus")


def add_arguments(parser: Any) -> None:
    parser.add_argument("output", choices=OUTPUTS, help="the program that will read the file")
    parser.add_argument("--user", metavar="NAME", help="the user that runs the processes; you by default")
    parser.add_argument(
        "--name",
        help="the name after postroom- in the file; by default the application's, in Django the project folder's",
    )
    add_pool_size(parser)
    add_grace(parser)


def run(args: Any) -> None:
    app = application_for(args)
    from postroom.operate import deploy

    print(getattr(deploy, args.output)(deploy.plan(app, args.user, args.name, pool_flags(args), args.grace)), end="")
