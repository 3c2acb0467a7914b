"""Asks the application what to run.

The application is imported in a process of its own. So the supervisor stays small, and survives broken code.
"""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from postroom.base.system.child_processes import python
from postroom.core.queues import registry
from postroom.core.queues.grace import needed_grace
from postroom.core.queues.project import is_own_package
from postroom.core.relay.sources import sources
from postroom.core.runtime.runtime import settings
from postroom.errors import NAME_THE_FACTORY, DeclarationError, PostroomError
from postroom.operate import load_application

TIMEOUT = 60.0


class Application(Struct):
    """What the supervisor needs to know about the application."""

    programs: dict[str, list[str]] = {}  # the setting ``programs``
    workers: int = 0  # the number of queues that have a worker
    outbox: bool = False
    live: bool = False  # browsers receive live events
    needed_grace: float = 0.0
    folders: list[str] = []  # the source folders of the modules that were imported
    mistake: str = ""  # why the application cannot run


async def ask(app: str) -> Application:
    """Imports the application in a child process and returns its description. Raises DeclarationError if the import
    kills that process, or takes longer than a minute."""
    import asyncio  # the process that answers does not need it

    reading, writing = os.pipe()
    process = await asyncio.create_subprocess_exec(*python("-m", __name__, str(writing), app), pass_fds=[writing])
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        try:
            async with asyncio.timeout(TIMEOUT):
                status = await process.wait()
        except TimeoutError:
            process.kill()
            raise DeclarationError(f"the import of {app} has not ended in {TIMEOUT:.0f} s") from None
        answer = pipe.read() if status == 0 else b""
    if not answer:
        raise DeclarationError(f"{app} cannot be imported: the process that tried ended with status {status}")
    return msgspec.json.decode(answer, type=Application)


def _answer(fd: int, app: str) -> None:
    """Imports the application and writes its description into the pipe ``fd``. Runs in the child process."""
    try:
        load_application(app)
        current = settings()
        answer = Application(
            current.programs,
            len(registry.assignments()),
            any(source.used for source in sources()),
            current.live_secret is not None,
            needed_grace(),
        )
        if not answer.workers and not answer.programs:
            answer.mistake = (
                "there is nothing to run: no queue has a worker, and the setting programs is empty. "
                f"{NAME_THE_FACTORY}"
            )
        answer.folders = _folders(current.base_dir)
    except PostroomError as error:
        answer = Application(folders=_folders(str(Path.cwd())), mistake=str(error))
    with suppress(BrokenPipeError), os.fdopen(fd, "wb") as pipe:  # The supervisor may have been stopped meanwhile.
        pipe.write(msgspec.json.encode(answer))


def _folders(base_dir: str) -> list[str]:
    """Returns ``base_dir`` and the folders of the application's packages and modules."""
    folders = {base_dir}
    for name, module in list(sys.modules.items()):
        if "." not in name and is_own_package(name):
            file = getattr(module, "__file__", None)
            folders |= {str(Path(file).parent)} if file else set(module.__path__)
    return sorted(folders)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C reaches this process too, and must print no traceback.
    _answer(int(sys.argv[1]), sys.argv[2])
