"""From a command's flags to the application and its broker."""

import re
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from postroom.brokers.base import Broker
from postroom.errors import PostroomError
from postroom.runtime.runtime import override, settings
from postroom.settings import DJANGO, Settings

from .main import UsageError


def settings_for(args: Any) -> Settings:
    """The settings, before the application is imported. Raises PostroomError if it belongs to a Django project and
    nothing else names the broker."""
    here = str(Path.cwd())
    # The script `postroom` starts without it. With Python's option -P nobody wants it.
    if here not in sys.path and "" not in sys.path and not sys.flags.safe_path:
        sys.path.insert(0, here)
    override(app=args.app, broker=args.broker)
    current = settings()
    if current.sources["broker"] == "default" and current.app != DJANGO:
        _refuse_django_project(args.verb, current.app)
    return current


def application_for(args: Any) -> str:
    """The application's module, not imported yet. Raises UsageError if no application is named."""
    app = settings_for(args).app
    if app is None:
        raise UsageError("which application? Name its module with --app MODULE or POSTROOM_APP")
    return app


def broker_for(args: Any) -> Broker:
    """The broker. Imports the application, if one is named, for its settings and queues. Raises PostroomError."""
    _configure_log()
    current = settings_for(args)
    if current.app is not None:
        from postroom.operate.import_application import load

        load(current.app)
        current = settings()
    from postroom.runtime.runtime import broker

    current_broker = broker()
    if current_broker.file is not None:
        _check_file(current_broker.file, current)
    return current_broker


def broker_with_queue(args: Any) -> Broker:
    """As ``broker_for``. Also raises UnknownQueue if there is no queue ``args.name``."""
    from postroom.operate.queue_names import check

    broker = broker_for(args)
    check(broker, args.name)
    return broker


def _configure_log() -> None:
    """A command prints the error that ends it. So only ``postroom.management``, whose warnings do not end a command,
    is shown from the log."""
    import logging  # --help does without

    logging.getLogger("postroom").addHandler(logging.NullHandler())
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("postroom: %(message)s"))
    logging.getLogger("postroom.management").handlers[:] = [handler]


def _refuse_django_project(verb: str, app: str | None) -> None:
    """The broker is in the project's settings. The default would be a file that nobody uses."""
    places = _places(app) if app else []
    for folder in (Path.cwd(), *(place.parent for place in places)):
        manage = folder / "manage.py"
        if not manage.is_file() or b"DJANGO_SETTINGS_MODULE" not in manage.read_bytes():
            continue
        if any(_configures(place) for place in places):
            return
        raise PostroomError(
            f"{folder} has a Django project, whose settings say where the broker is: "
            f"type manage.py postroom {verb}, or name the broker with --broker URL"
        )


def _places(app: str) -> list[Path]:
    """The folders of the application's package, or the file of its module. Empty if there is none."""
    found = find_spec(app.partition(".")[0])
    if found is None:
        return []
    return [Path(place) for place in found.submodule_search_locations or [found.origin or "."]]


def _configures(place: Path) -> bool:
    """Whether this module or package has settings of its own, so that it is an application beside the project. It is
    not imported: if it belongs to the project, it may need Django's settings."""
    files = place.rglob("*.py") if place.is_dir() else [place]
    return any(re.search(rb"postroom[\s\S]*\bconfigure\(", file.read_bytes()) for file in files)


def _check_file(file: Path, current: Settings) -> None:
    """Says which file it is, if nobody has named it: the application may use another one. Without an application, a
    typing error in the path must not create an empty file."""
    by_default = current.sources["broker"] == "default"
    if not file.exists() and current.app is None:
        if by_default:
            raise PostroomError(
                "which broker? Name the application with --app MODULE (or POSTROOM_APP), or the broker with "
                "--broker URL (or POSTROOM_BROKER); there is no postroom.db in this folder either"
            )
        raise PostroomError(f"there is no file {file}: correct the broker's URL, or name the application with --app")
    if by_default and (not file.exists() or (current.app is None and sys.stderr.isatty())):
        new = "" if file.exists() else "new "
        print(f"postroom: no setting names the broker: this is the {new}file {file}", file=sys.stderr)
