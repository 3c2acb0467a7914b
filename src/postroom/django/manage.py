"""Finds the running Django command, and repeats the project's ``manage.py`` in the processes of a worker.

Each process that loads the project runs ``manage.py`` up to its command, because that script may set up anything
before Django reads the settings: variables, the module path, patches, or the settings themselves. It may have any
name, and also be a module or an installed script."""

import _thread
import inspect
import json
import os
import runpy
import sys
from pathlib import Path
from traceback import walk_stack

from django.apps import apps
from django.conf import settings

from postroom.base.system.libraries import imported
from postroom.errors import SettingsError

VARIABLE = "POSTROOM_MANAGE"
"""Names the program and its arguments to the processes that a consumer or supervisor starts. Its paths are not
escaped, so that a consumer can move them to a new release."""

REPORTING = ("check", "makemigrations", "migrate", "runserver", "postroom", "process_queue", "purge_queue")
"""The commands that report wrong declarations themselves: they run the system checks, or are ours."""

repeats = False
"""Whether ``repeat`` is running the program at this moment."""


def words() -> list[str]:
    """Returns the running management command's argv. Empty if there is none, as in a web server or an executor."""
    management = imported("django.core.management")
    if management is None:
        return []
    # Taken from the running ManagementUtility, because sys.argv may belong to another program.
    execute = management.ManagementUtility.execute.__code__
    frames = (frame for frame, _ in walk_stack(sys._getframe()) if frame.f_code is execute)
    return next((list(frame.f_locals["self"].argv) for frame in frames), [])


def reports_wrong_declarations() -> bool:
    """Returns whether the running command is one of ``REPORTING``, and its checks are neither skipped nor silenced.
    In all other processes a wrong declaration raises an exception, so that a web server, for example, does not
    start."""
    silenced = "--skip-checks" in words() or "postroom.E001" in settings.SILENCED_SYSTEM_CHECKS
    return any(word in REPORTING for word in words()[1:2]) and not silenced


def remember() -> None:
    """Stores the command line in the environment for ``repeat``, unless gevent or the like has patched threads. Call
    it before this process is replaced."""
    os.environ.pop(VARIABLE, None)
    # Workers need real threads. If manage.py replaces them, as gevent does, executors load only the settings.
    if not inspect.isbuiltin(_thread.start_new_thread):
        return
    command_line = _read_command_line()
    command = words()[1:2]
    if command in (["process_queue"], ["postroom"]) or not settings.SETTINGS_MODULE:
        os.environ[VARIABLE] = json.dumps(command_line, ensure_ascii=False)
    elif program := started_by():  # by a command of the project's own, which has called ours
        os.environ[VARIABLE] = json.dumps([*program, "postroom", "worker"], ensure_ascii=False)


def started_by() -> list[str]:
    """Returns the words before the running Django command, such as ``["/srv/shop/manage.py"]`` or ``["-m", "shop"]``.
    Empty if no command runs."""
    command_line = _read_command_line()
    command = words()[1:2]
    return command_line[: command_line.index(command[0])] if command and command[0] in command_line else []


def _read_command_line() -> list[str]:
    """Returns the command line without Python and its options. A script's path is absolute."""
    main = sys.modules["__main__"]
    spec = main.__spec__
    if spec is not None and spec.name != "__main__":  # which is a folder or an archive
        program = ["-m", spec.name.removesuffix(".__main__")]
    else:
        script = sys.argv[0] if spec is not None else getattr(main, "__file__", sys.argv[0])
        program = [str(Path(script).absolute())]
    for number, word in enumerate(sys.orig_argv[1:], 2):
        if Path(word).name == Path(program[-1]).name:
            return [*program, *sys.orig_argv[number:]]  # manage.py may have removed its own from sys.argv
    return [*program, *sys.argv[1:]]


def repeat() -> bool:
    """Runs the command line that ``remember`` has stored, if any, and returns whether that has set up Django. Raises
    SettingsError if the program exits before it has; its other exceptions pass through."""
    global repeats
    remembered = os.environ.pop(VARIABLE, None)  # what this process starts may belong to another project
    if remembered is None:
        return False
    program, *arguments = json.loads(remembered)
    repeats = True
    try:
        if program == "-m":
            program, *arguments = arguments
            sys.argv = [program, *arguments]
            runpy.run_module(program, run_name="__main__", alter_sys=True)
        else:
            sys.argv = [program, *arguments]
            runpy.run_path(program, run_name="__main__")
    except SystemExit as ended:
        if not apps.ready:
            raise SettingsError(f"{program} ended with status {ended.code} before it had set up Django") from None
    finally:
        repeats = False
    return apps.ready
