"""Prints a configuration file for supervisord, systemd, Kubernetes, cron, Nagios or Prometheus, made from your
queues and settings.

The output for Prometheus includes a Grafana dashboard. The supervisor waits 5 seconds longer than ``--grace``.
"""

import argparse
import sys
from typing import Any

from postroom.base.settings import DJANGO
from postroom.base.text.shell import shell_command
from postroom.base.url import masked
lazy from postroom.operate.deploy.files import deployment_files
lazy from postroom.operate.deploy.plan import build_plan, select_workers
lazy from postroom.operate.import_application import load_application

from .app_and_broker import application_for
from .errors import UsageError
from .input import add_worker_size_and_grace, ceiling_flags, pool_flags
from .main import add_common_arguments

OUTPUTS = ("supervisor", "systemd", "kubernetes", "cron", "nagios", "prometheus")
SUPERVISORS = ("supervisor", "systemd", "kubernetes")
"""The outputs that start consumers."""


def add_arguments(parser: Any) -> None:
    parser.add_argument("output", choices=OUTPUTS, help="the program that will read the file")
    parser.add_argument(
        "--user",
        metavar="NAME",
        help="the user that runs the processes; you by default, or for root the owner of the application's folders. "
        "Not for kubernetes",
    )
    parser.add_argument(
        "--env-file",
        metavar="PATH",
        help="a file with the application's environment variables, as lines NAME=value, which the processes read "
        "when they start. For kubernetes, the Secret must have its variables",
    )
    parser.add_argument(
        "--name",
        help="the name after postroom- in the file; by default the namespace or the application's name, which in "
        "Django is the project folder's. With --image, the image's repository takes the place of that folder",
    )
    parser.add_argument("--image", help="for kubernetes: the application's image; by default its name")
    parser.add_argument(
        "--kubernetes-namespace",
        metavar="NAME",
        help="for kubernetes: the namespace of all objects. Without it none is named, or 'default' with RabbitMQ",
    )
    parser.add_argument(
        "--separate-programs",
        action="store_true",
        help="for supervisor: leave out the common group, so that you can add a program without stopping the others. "
        "Commands must then name each program",
    )
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--group", metavar="NAME", help="print only a service for this group")
    selection.add_argument(
        "--exclude",
        metavar="NAME",
        action="append",
        help="leave this group or queue to another service; can be repeated",
    )
    add_worker_size_and_grace(parser)


def run(args: Any) -> None:
    in_containers = args.output == "kubernetes"
    if (args.image or args.kubernetes_namespace) and not in_containers:
        raise UsageError(f"--image and --kubernetes-namespace are for kubernetes, not for {args.output}")
    if args.user is not None and in_containers:
        raise UsageError("in Kubernetes, the image says which user runs the processes: leave out --user")
    if args.separate_programs and args.output != "supervisor":
        raise UsageError(f"--separate-programs is for supervisor, not for {args.output}")
    selects_jobs = args.group is not None or bool(args.exclude)
    if selects_jobs and args.output not in SUPERVISORS:
        raise UsageError(f"--group and --exclude are for {', '.join(SUPERVISORS)}, not for {args.output}")
    ceiling = ceiling_flags(args)
    app = application_for(args)
    module = load_application(app)
    plan = build_plan(
        app,
        module,
        user="nobody" if args.output in ("kubernetes", "nagios") else args.user,  # Their files name no user.
        name=args.name,
        env_file=args.env_file,
        pool=pool_flags(args),
        grace=args.grace,
        ceiling=ceiling,
        image=args.image,
    )
    plan.separate_programs = args.separate_programs
    plan.deploy_flags = _repeat_flags(args)
    plan = select_workers(plan, args.group, args.exclude or [])
    files, warning = deployment_files(
        args.output, app, plan, env_file=args.env_file, image=args.image, namespace=args.kubernetes_namespace
    )
    print(files, end="")
    if warning:
        print(warning, file=sys.stderr)


def _repeat_flags(args: argparse.Namespace) -> str:
    """Returns the given flags for a shell, each after a space. The parser lists them, so none can be forgotten."""
    parser = argparse.ArgumentParser()
    add_common_arguments(parser)
    add_arguments(parser)
    names = vars(parser.parse_args([args.output]))
    options = {name: getattr(args, name) for name in names if name != "output"}
    if hasattr(args, "django_options"):
        options |= args.django_options
        if args.app == DJANGO:  # manage.py has added this flag itself.
            del options["app"]
    return "".join(_format_flag(name, value) for name, value in options.items())


def _format_flag(name: str, value: object) -> str:
    flag = "--" + name.replace("_", "-")
    if value is None or value is False:
        return ""
    if value is True:
        return f" {flag}"
    if isinstance(value, list):
        return "".join(_format_flag(name, item) for item in value)
    text = str(value)
    if isinstance(value, float):
        text = text.removesuffix(".0")
    if name == "broker" and masked(text) != text:  # No file may hold a password.
        return ' --broker="${POSTROOM_BROKER:?}"'
    return " " + shell_command(t"{flag}={text}")
