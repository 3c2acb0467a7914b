"""Argument parsing and confirmation prompts."""

import argparse
import sys
from collections.abc import Callable
from typing import Any, NoReturn
lazy import shutil
lazy import textwrap

from postroom.base.settings import DEFAULT_GRACE, size_in_bytes
from postroom.base.system.durations import DURATION_FORMS, setting_in_seconds
from postroom.base.text.printable import show
from postroom.base.url import masked

from .errors import UsageError


class Parser(argparse.ArgumentParser):
    """Masks the passwords of URLs in its error messages, and keeps the paragraphs of its description apart."""

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        width = max(shutil.get_terminal_size().columns - 2, 20)
        paragraphs = (self.description or "").replace("``", "").split("\n\n")
        self.description = "\n\n".join(textwrap.fill(text, width, break_on_hyphens=False) for text in paragraphs)
        self.formatter_class = argparse.RawDescriptionHelpFormatter
        return super().format_help(formatter)

    def error(self, message: str) -> NoReturn:
        super().error(masked(message))


def positive(text: str) -> int:
    """Parses an integer of at least 1."""
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError("give a whole number, 1 or more")
    return number


def add_pool_size(parser: Any) -> None:
    """Adds the options that give all queues of a consumer one pool."""
    parser.add_argument(
        "--processes",
        metavar="N",
        type=up_to(256),
        help="non-dedicated queues share a pool of at most N executors (1-256); with only --threads, one per core, "
        "or just one for deploy kubernetes. A queue may be split off, as when its code needs the main thread",
    )
    parser.add_argument(
        "--threads",
        metavar="N",
        type=up_to(1000),
        help="the threads in each executor of that pool, up to 1,000; 1 by default",
    )


def add_worker_size_and_grace(parser: Any) -> None:
    """Adds the options of ``run`` and ``deploy`` that they pass on to the worker."""
    parser.add_argument(
        "--max-concurrency",
        metavar="N",
        type=up_to(1000),
        help="passed on to postroom worker, as the most jobs of one queue that run at a time",
    )
    add_pool_size(parser)
    parser.add_argument(
        "--grace",
        metavar="DURATION",
        type=seconds,
        help=f"time for running jobs to finish at shutdown. By default it is {DEFAULT_GRACE:g} seconds, or the "
        "longest timeout that a job declares, up to an hour. Celery's tasks, and Django's tasks without a "
        "timeout, get an hour",
    )


def pool_flags(args: Any) -> list[str]:
    """Returns the given options of ``add_pool_size``, for the command line of ``worker``."""
    return [f"--{name}={value}" for name in ("processes", "threads") if (value := getattr(args, name)) is not None]


def ceiling_flags(args: argparse.Namespace) -> list[str]:
    """Returns ``--max-concurrency`` for the command line of ``worker``, if it is given. Raises UsageError."""
    if args.max_concurrency is None:
        return []
    if pool_flags(args):
        raise UsageError(
            "--max-concurrency is for a worker that sizes itself: leave it out, or leave out --processes and"
            " --threads"
        )
    return [f"--max-concurrency={args.max_concurrency}"]


def up_to(most: int) -> Callable[[str], int]:
    """Returns a parser of integers from 1 to ``most``."""

    def number(text: str) -> int:
        if not text.isdecimal() or not 1 <= int(text) <= most:
            raise argparse.ArgumentTypeError(f"give a whole number, from 1 to {most}")
        return int(text)

    return number


def add_seconds(parser: Any, name: str, default: float, help: str) -> None:
    """Adds an option that takes a duration of at most an hour."""
    help += "; %(default)g seconds by default"
    parser.add_argument(name, metavar="DURATION", type=seconds, default=default, help=help)


def duration(text: str) -> float:
    """Parses a number of seconds, or a duration such as ``10m``. Returns seconds."""
    number = setting_in_seconds(text)
    if number is None or not number >= 0:
        raise argparse.ArgumentTypeError(f"give {DURATION_FORMS}")
    return number


def seconds(text: str) -> float:
    """Parses a duration of at most an hour."""
    number = duration(text)
    if number > 3600:
        raise argparse.ArgumentTypeError("give seconds, from 0 to 3600, or a duration of up to 1h")
    return number


def memory(text: str) -> int:
    """Parses a size of at least 50 MB, below which no Python process runs a job. Returns bytes."""
    size = size_in_bytes(text)
    if size is None or size < 50_000_000:
        raise argparse.ArgumentTypeError("give a size in MB or GB, such as 512MB or 2GB, and at least 50MB")
    return size


def address(text: str) -> tuple[str, int]:
    """Parses ``PORT`` or ``HOST:PORT``. The default host is 127.0.0.1."""
    host, _, port = text.rpartition(":")
    if not port.isdigit() or not 0 < int(port) < 65536:
        raise argparse.ArgumentTypeError("give a port, or HOST:PORT")
    return host.strip("[]") or "127.0.0.1", int(port)


def url(host: str, port: int) -> str:
    """Returns ``http://HOST:PORT``, with brackets around an IPv6 address."""
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def confirmed(question: str, yes: bool) -> bool:
    """Asks the user to confirm a deletion, unless ``yes`` is set. Raises UsageError if stdin is not a terminal."""
    if yes:
        return True
    if not sys.stdin.isatty():
        raise UsageError(
            "this deletes jobs permanently, and there is no terminal to ask for confirmation. To confirm, add --yes"
        )
    show(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")
