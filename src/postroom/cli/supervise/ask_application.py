"""Asks the application what to run.

The application is imported in a process of its own. So the supervisor stays small, and survives broken code.
"""

import signal
import sys
from contextlib import closing, suppress
from pathlib import Path
lazy import asyncio

from msgspec import Struct

from postroom.base.settings import describe_app
from postroom.core.consumer.application_process import ApplicationProcess, NoAnswer, serve
from postroom.core.executor.protocol import Start
from postroom.core.queues import registry
from postroom.core.queues.grace import needed_grace
from postroom.core.queues.project import source_folders
from postroom.core.relay.sources import sources
from postroom.core.runtime.runtime import settings
from postroom.errors import NAME_THE_FACTORY, DeclarationError, PostroomError
from postroom.operate.import_application import load_application

TIMEOUT = 60.0


class Application(Struct):
    """What the supervisor needs to know about the application."""

    programs: dict[str, list[str]] = {}  # the setting ``programs``
    workers: int = 0  # the number of queues that have a handler
    outbox: bool = False
    live: bool = False  # browsers receive live events
    needed_grace: float = 0.0
    folders: list[str] = []  # the source folders of the modules that were imported
    mistake: str = ""  # why the application cannot run


async def ask(app: str) -> Application:
    """Imports the application in a child process and returns its description. Raises DeclarationError if the import
    kills that process, or takes longer than a minute."""
    with closing(ApplicationProcess[Application](__name__, Application)) as process:
        try:
            return await asyncio.to_thread(process.call, Start(app, {}, sys.path, foreground=False), TIMEOUT)
        except NoAnswer as error:
            raise DeclarationError(f"{describe_app(app)} cannot be imported: {error}") from None


def _describe(app: str) -> Application:
    """Imports the application and returns its description. Runs in the child process."""
    try:
        load_application(app)
        current = settings()
        answer = Application(
            current.programs,
            len(registry.assignments()),
            outbox=any(source.used for source in sources()),
            live=current.live_secret is not None,
            needed_grace=needed_grace(),
        )
        if not answer.workers and not answer.programs:
            answer.mistake = (
                "there is nothing to run: no job or handler is declared, and the setting programs is empty. "
                f"{NAME_THE_FACTORY}"
            )
        answer.folders = source_folders(current.base_dir)
    except PostroomError as error:
        answer = Application(folders=source_folders(str(Path.cwd())), mistake=str(error))
    return answer


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C reaches this process too, and must print no traceback.
    with suppress(OSError):  # The supervisor may have been stopped meanwhile.
        serve(lambda start: _describe(start.app))
