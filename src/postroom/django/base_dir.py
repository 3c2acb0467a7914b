"""Finds the folder at which the relative paths of a Django project's ``POSTROOM`` start."""

import sys
import warnings
from collections.abc import Mapping
from pathlib import Path
from traceback import walk_stack
from typing import Final

from django.conf import settings

from postroom.base.system.libraries import is_library
from postroom.extend import current

_PACKAGE: Final = Path(__file__).resolve().parents[1]


def base_dir(given: Mapping[str, object]) -> Path:
    """Returns BASE_DIR, or by default the parent of the settings module's folder, as ``startproject`` sets it. After
    ``settings.configure()``, the default is the folder of the running script. ``given`` is ``POSTROOM``."""
    base = getattr(settings, "BASE_DIR", None)
    if base is not None:
        return Path(base)
    file = getattr(sys.modules.get(settings.SETTINGS_MODULE or "__main__"), "__file__", None)
    if not file:
        return Path.cwd()
    path = Path(file).resolve()
    if settings.SETTINGS_MODULE:
        return path.parents[1]
    return _for_installed_program(path, given) if _is_installed(path) else path.parent


def _for_installed_program(program: Path, given: Mapping[str, object]) -> Path:
    """Returns the folder of the module that sets up Django, for a program such as ``postroom`` or ``gunicorn``.

    Release 0.4 and earlier use the program's folder. A project's installed scripts may share a file there, so they
    keep it. Postroom's own processes each had another folder, so their files only get a warning."""
    existing_file = current().configuration.existing_file
    caller = _calling_module()
    is_ours = program.is_relative_to(_PACKAGE) or program.name == "postroom"
    if not is_ours and (caller is None or existing_file(given, program.parent)):
        return program.parent
    folder = Path.cwd() if caller is None else caller.parent
    for former in (_scripts(), _PACKAGE, _PACKAGE / "core" / "executor"):
        file = existing_file(given, former)
        if file not in (None, existing_file(given, folder)):
            warnings.warn(
                f"Postroom now keeps this project's queues in {str(folder)!r}, but jobs may still wait in {file!r}."
                f" Stop the processes that use this file, run postroom move --from sqlite:///{file} and delete it."
                " Set BASE_DIR in settings.configure() to choose the folder",
                stacklevel=1,
            )
    return folder


def _calling_module() -> Path | None:
    """Returns the innermost file on the stack that is not installed."""
    names = (frame.f_code.co_filename for frame, _ in walk_stack(sys._getframe()))
    files = (Path(name).resolve() for name in names if not name.startswith("<"))
    return next((file for file in files if not _is_installed(file)), None)


def _is_installed(file: Path) -> bool:
    return is_library(str(file)) or file.is_relative_to(_PACKAGE) or file.parent == _scripts()


def _scripts() -> Path:
    import sysconfig  # few projects need it

    return Path(sysconfig.get_path("scripts")).resolve()
