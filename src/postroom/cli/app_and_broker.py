"""Finds the application and its broker from a command's arguments."""

import re
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any
lazy import logging

from postroom.base.settings import DJANGO, Settings
from postroom.base.system.child_processes import extend_python_path
from postroom.base.system.files import is_absent
from postroom.base.text.printable import show
from postroom.base.text.shell import shell_command
from postroom.brokers.base import Broker
from postroom.core.runtime import runtime
from postroom.errors import PostroomError
lazy from postroom.base.text.log_lines import EscapingFormatter
lazy from postroom.core.consumer.ask_broker_url import ask_broker_url
lazy from postroom.core.executor.protocol import Start
lazy from postroom.operate.import_application import load_application
lazy from postroom.operate.queue_names import require_queue

from .errors import UsageError


def settings_for(args: Any) -> Settings:
    """Applies ``--app`` and ``--broker``, puts the working directory on ``sys.path``, and returns the settings,
    without importing the application. Raises PostroomError if it belongs to a Django project and no broker is
    named."""
    working_directory = str(Path.cwd())
    # The `postroom` script lacks the working directory on its path. Add it, unless Python's option -P forbids that.
    if working_directory not in sys.path and "" not in sys.path and not sys.flags.safe_path:
        sys.path.insert(0, working_directory)
    extend_python_path()
    runtime.override(app=args.app, broker=args.broker)
    configuration = runtime.current().configuration
    if configuration.awaits_database():
        return Settings(app=configuration.app())  # the others are checked after the import
    current = runtime.settings()
    if current.sources["broker"] == "default" and current.app != DJANGO:
        _refuse_django_project(args.verb, current)
    return current


def application_for(args: Any) -> str:
    """Returns the name of the application's module. Raises UsageError if no application is named."""
    app = settings_for(args).app
    if app is None:
        raise UsageError("which application? Name its module with --app MODULE or POSTROOM_APP")
    return app


def broker_for(args: Any, queue: str | None = None) -> Broker:
    """Returns the broker, after configuring the command's log and importing the application if one is named.
    Raises PostroomError, and UnknownQueue if ``queue`` does not exist."""
    _configure_log()
    current = settings_for(args)
    if current.app is not None:
        load_application(current.app)
        current = runtime.settings()
    current_broker = runtime.broker()
    if current_broker.file is not None:
        _check_file(current_broker.file, current)
    if queue is not None:
        require_queue(current_broker, queue)
    return current_broker


def _configure_log() -> None:
    """Silences the log, because a command prints its fatal error itself. Only the warnings of
    ``postroom.management``, which are not fatal, are shown."""
    logging.getLogger("postroom").addHandler(logging.NullHandler())
    handler = logging.StreamHandler()
    handler.setFormatter(EscapingFormatter(logging.Formatter("postroom: %(message)s")))
    logging.getLogger("postroom.management").handlers[:] = [handler]


def _refuse_django_project(verb: str, current: Settings) -> None:
    """Raises PostroomError if the working directory or the application's folder has a Django project, where the
    default broker would be an unused file. An application that names its own broker is accepted."""
    places = _source_paths(current.app) if current.app else []
    folders = [Path.cwd(), *(place.parent for place in places)]
    project = next((folder for folder in folders if (folder / "manage.py").is_file()), None)
    if project is None or find_spec("django") is None:
        return
    message = (
        f"{project} has a Django project, whose settings say where the broker is: "
        f"type {shell_command(t'manage.py postroom {verb}')} with the same arguments, "
        "or name the broker with --broker URL"
    )
    if current.app is not None:
        start = Start(current.app, {"app": current.app}, path=sys.path, foreground=False)
        try:
            if ask_broker_url(start, quiet=True) != current.broker:
                return
        except PostroomError:
            message += f". If {current.app} is independent of that project, correct it, because its import fails"
    raise PostroomError(message)


def _source_paths(app: str) -> list[Path]:
    """Returns the folders of the application's package, or the file of its module, without importing it."""
    spec = find_spec(re.split(r"[.:]", app)[0])
    if spec is None:
        return []
    return [Path(place) for place in spec.submodule_search_locations or [spec.origin or "."]]


def _check_file(file: Path, current: Settings) -> None:
    """Raises PostroomError if the SQLite file is missing and no application is named, so that a typo does not create
    an empty database. Prints the path of the default file on a terminal if no application is named, because the
    application may use another."""
    if current.app is not None:
        return
    by_default = current.sources["broker"] == "default"
    if is_absent(file):
        if by_default:
            raise PostroomError(
                "which broker? There is no postroom.db in this folder. Name the application with --app MODULE (or "
                "POSTROOM_APP), or the broker with --broker URL (or POSTROOM_BROKER)"
            )
        raise PostroomError(f"there is no file {file}: correct the broker's URL, or name the application with --app")
    if by_default and sys.stderr.isatty():
        show(f"postroom: no setting names the broker, so this command uses the file {file}", file=sys.stderr)
