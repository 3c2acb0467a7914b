"""``postroom VERB``: finds the subcommand's module, parses its arguments, runs it, and prints errors as one line.

A subcommand (verb) is an entry of ``GROUPS`` and a module ``postroom.cli.VERB``. The module's docstring is its help
text. It defines ``add_arguments(parser)``, and ``run(args)``, which returns the exit status, or None for 0. Only the
chosen module is imported, so that commands start fast.
"""

import codecs
import errno
import importlib
import os
import signal
import sys
from types import ModuleType
from typing import Any

from postroom.base.system.windows import IS_WINDOWS, NEEDS_WSL
from postroom.base.text.guesses import command_hint, wrong_flag_message
from postroom.base.text.printable import json_escaped, safe_record, show
from postroom.base.url import is_utf8, masked
from postroom.errors import PostroomError, did_you_mean
lazy from postroom import __version__

from .errors import UsageError
from .verbs import GROUPS, VERBS, typed
lazy from .explain import STATES, paragraph
lazy from .input import Parser


def main(argv: list[str] | None = None, **provided: object) -> int:
    """Runs the command ``argv``, by default that of this process, and returns its exit status. ``provided`` is added
    to the parsed arguments: it is what subcommands need from the packages above this one.

    0: done. 1: failed; one line on stderr says why and what to do. 2: wrong usage (3 for ``check``).
    130: interrupted. 141: the pipe of the output was closed.
    """
    try:
        status = _dispatch(sys.argv[1:] if argv is None else argv, provided)
        if sys.stdout is not None:
            sys.stdout.flush()
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except BrokenPipeError:
        # The reader, such as `head`, has ended.
        _discard_output()
        return 128 + signal.SIGPIPE
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EIO) or error.filename is not None:
            raise
        _discard_output()
        return _report_error(f"the output cannot be written: {error.strerror}", 1)
    return status


def _dispatch(words: list[str], provided: dict[str, object]) -> int:
    if words[:1] == ["help"] and len(words) > 1:
        return _explain(words[1])
    if not words or words[0] in ("-h", "--help", "help"):
        show(command_list())
        return 0 if words else 2
    if words[0] in ("-V", "--version", "version"):
        show(f"postroom {__version__}")
        return 0
    name = words[0].replace("-", "_")
    if name not in VERBS:
        return _report_error(f"there is no command {words[0]!r}{command_hint(words[0], VERBS)}", 2)
    if IS_WINDOWS:
        return _report_error(NEEDS_WSL, 1)
    if name in ("worker", "process_queue") and (message := wrong_flag_message(words, name)):
        return _report_error(message, 2)
    for word in words:
        if not is_utf8(word):
            message = f"the argument {masked(word)!a} is not valid UTF-8: correct it, or your terminal's locale"
            return _report_error(message, _usage_status(name))
    verb = verb_module(name)
    parser = Parser(f"postroom {name}", description=verb.__doc__, allow_abbrev=False)
    add_common_arguments(parser)
    verb.add_arguments(parser)
    parser.set_defaults(verb=name, **provided)
    try:
        args = parser.parse_intermixed_args(words[1:])
    except SystemExit as parsed:
        return _usage_status(name) if parsed.code else 0
    return run_verb(verb, args)


def _usage_status(name: str) -> int:
    """Returns a subcommand's exit status for wrong usage. Nagios reads 2 as CRITICAL, and 3 as UNKNOWN."""
    return 3 if name == "check" else 2


def verb_module(name: str) -> ModuleType:
    return importlib.import_module(f"postroom.cli.{name}")


def add_common_arguments(parser: Any) -> None:
    parser.add_argument(
        "--app",
        metavar="MODULE",
        help="the application: the module to import for its jobs, queues and settings (or set POSTROOM_APP)",
    )
    add_broker_argument(parser)


def add_broker_argument(parser: Any) -> None:
    """Adds ``--broker``. Django's commands take no ``--app``, because the application is the project."""
    parser.add_argument(
        "--broker", metavar="URL", help="the broker; overrides POSTROOM_BROKER and the application's settings"
    )


def run_verb(verb: ModuleType, args: Any) -> int:
    """Runs a subcommand and returns its exit status. Prints Postroom's own errors and usage errors as one line on
    stderr. First it replaces closed standard streams, and makes the output escape what it cannot encode."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:  # closed, as by >&-: a file that is opened later would get what is printed
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115, PTH123
            os.set_inheritable(getattr(sys, name).fileno(), True)
    codecs.register_error("postroom.escaped", _escape_unencodable)
    for stream in (sys.stdout, sys.stderr):
        # If the output cannot encode a character, it gets an escape instead of a traceback.
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="postroom.escaped")
    try:
        status = int(verb.run(args) or 0)
        sys.stdout.flush()
    except PostroomError as error:
        return _report_error(str(error), 1)
    except UsageError as error:
        return _report_error(str(error), _usage_status(args.verb))
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            return _report_error(
                "this process may not open as many files as it needs: raise the limit (ulimit -n)", 1
            )
        raise
    return status


def _discard_output() -> None:
    """Redirects stdout to /dev/null, so that flushing its buffer at exit does not fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _escape_unencodable(error: UnicodeError) -> tuple[str, int]:
    """Replaces characters that cannot be encoded with JSON escapes, which keeps JSON output valid."""
    assert isinstance(error, UnicodeEncodeError)
    return json_escaped(error.object[error.start : error.end]), error.end


def command_list(program: str = "postroom", options: str = "[--app MODULE] [--broker URL]") -> str:
    """Returns the text of ``--help``."""
    sections = []
    for heading, group in GROUPS.items():
        lines = [f"  {name:15}{summary}" for name, summary in group.items()]
        sections.append("\n".join([f"{heading}:", *lines]))
    verbs = "\n\n".join(sections)
    return f"""usage: {program} SUBCOMMAND {options} …

Runs background jobs and durable workflows.

{verbs}

{program} SUBCOMMAND --help explains a subcommand.
{program} help STATE explains a state that a check reports, such as stuck."""


def _explain(topic: str) -> int:
    """Prints the help for a subcommand, or the explanation of a check's state, such as ``stuck``."""
    topic = topic.strip("[]")  # as it stands in an alert
    if topic.replace("-", "_") in VERBS:
        return main([topic, "--help"])
    if topic not in STATES:
        return _report_error(f"there is no help on {topic!r}{did_you_mean(topic, [*VERBS, *STATES])}", 2)
    show(paragraph(topic))
    return 0


def _report_error(sentence: str, status: int) -> int:
    show(f"postroom: {safe_record(typed(sentence))}", file=sys.stderr)
    return status
