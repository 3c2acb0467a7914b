"""``postroom run``: decides which programs to start, and reloads them when code is saved."""

import asyncio
import sys

from postroom.base.settings import DEFAULT_GRACE, LIVE, RELAY, WORKERS
from postroom.base.system.child_processes import python_command
from postroom.base.system.source_watcher import require_watchfiles, watch_sources
from postroom.base.text.printable import show
from postroom.errors import DeclarationError

from .ask_application import Application, ask
from .output import ProgramOutput
from .supervisor import Program, Supervisor


async def run(app: str, grace: float | None, pool: list[str], reload: bool, as_json: bool) -> None:
    """Runs the application's workers and programs until a signal stops them. ``pool`` has the flags that size
    the worker. Without ``grace``, the application's time limits decide. With ``reload``, the workers reload when a
    Python file is saved.

    If the application cannot run, raises DeclarationError; with ``reload`` it waits until the code is fixed."""
    if reload:
        require_watchfiles()
    application = await ask(app)
    while application.mistake:
        if not reload:
            raise DeclarationError(application.mistake)
        application = await _ask_after_save(app, application)
    if grace is None:
        grace = max(DEFAULT_GRACE, application.needed_grace)
    worker = ["worker", "--each", "--app", app, "--grace", f"{grace:g}", *pool]
    programs = _programs(app, application, worker, as_json=as_json)
    output = ProgramOutput([program.name for program in programs], as_json=as_json)
    supervisor = Supervisor(programs, grace, output)
    if not reload:
        return await supervisor.run()
    watching = asyncio.ensure_future(watch_sources(application.folders, supervisor.reload))
    await asyncio.sleep(0)  # so that watching begins before a program reads the code
    try:
        return await supervisor.run()
    finally:
        watching.cancel()


def _programs(app: str, application: Application, worker: list[str], as_json: bool) -> list[Program]:
    json = ["--json"] if as_json else []
    programs = []
    if application.workers:
        worker_command = python_command("-m", "postroom", *worker, *json)
        programs.append(Program(WORKERS, worker_command, reloads=True, stops_first=True))
    elif application.outbox:  # A worker would forward it.
        programs.append(Program(RELAY, python_command("-m", "postroom", "relay", "--app", app, *json)))
    if application.live:  # It needs only the settings, so it is not reloaded.
        programs.append(Program(LIVE, python_command("-m", "postroom", "live", "--app", app, *json)))
    for name, command in application.programs.items():
        if command[0] == "python":  # use this interpreter, not the first one in PATH
            # -P is only for our own modules. A script must be able to import the modules next to it.
            command = [*(word for word in python_command() if word != "-P"), *command[1:]]
        programs.append(Program(name, command))
    return programs


async def _ask_after_save(app: str, before: Application) -> Application:
    """Prints ``before.mistake``, and returns the application's description from a new import. If that still has the
    same mistake, it first waits until a file is saved."""
    show(
        f"{before.mistake}\nFix the error. Postroom is waiting for a file to be saved, and then tries again",
        file=sys.stderr,
        flush=True,
    )
    saved = asyncio.Event()
    watching = asyncio.ensure_future(watch_sources(before.folders, saved.set))
    await asyncio.sleep(0)  # so that watching begins
    application = await ask(app)  # the file may have been saved before that
    if application.mistake == before.mistake:
        await saved.wait()
        application = await ask(app)
    watching.cancel()
    return application
