"""Finds the folder at which the relative paths of a Django project's ``POSTROOM`` start."""

import sys
from collections.abc import Mapping
from pathlib import Path
from traceback import walk_stack
from typing import Final
lazy import sysconfig

from django.conf import settings

from postroom.base.system.application_folder import folder_of_settings
from postroom.base.system.libraries import is_library
from postroom.extend import current

_PACKAGE: Final = Path(__file__).resolve().parents[1]


def base_dir(given: Mapping[str, object]) -> tuple[Path, list[Path]]:
    """Returns BASE_DIR, and the other folders that earlier releases took for it. By default it follows from the
    settings module, and after ``settings.configure()`` it is the folder of the running script. ``given`` is
    ``POSTROOM``."""
    base = getattr(settings, "BASE_DIR", None)
    if base is not None:
        return Path(base), []
    module = sys.modules.get(settings.SETTINGS_MODULE or "__main__")
    file = getattr(module, "__file__", None)
    if module is None or not file:
        return Path.cwd(), []
    path = Path(file).resolve()
    if settings.SETTINGS_MODULE:
        return folder_of_settings(module), [path.parent.parent]
    folder = _for_installed_program(path, given) if _is_installed(path) else path.parent
    return folder, []


def _for_installed_program(program: Path, given: Mapping[str, object]) -> Path:
    """Returns the folder of the module that sets up Django, for a program such as ``postroom`` or ``gunicorn``.

    Release 0.4 and earlier use the program's folder. A project's installed scripts may share a file there, so they
    keep it. Postroom's own processes each had another folder."""
    caller = _calling_module()
    is_ours = program.is_relative_to(_PACKAGE) or program.name == "postroom"
    if not is_ours and (caller is None or current().configuration.existing_file(given, program.parent)):
        return program.parent
    return Path.cwd() if caller is None else caller.parent


def _calling_module() -> Path | None:
    """Returns the innermost file on the stack that is not installed."""
    names = (frame.f_code.co_filename for frame, _ in walk_stack(sys._getframe()))
    files = (Path(name).resolve() for name in names if not name.startswith("<"))
    return next((file for file in files if not _is_installed(file)), None)


def _is_installed(file: Path) -> bool:
    return is_library(str(file)) or file.is_relative_to(_PACKAGE) or file.parent == _scripts()


def _scripts() -> Path:
    return Path(sysconfig.get_path("scripts")).resolve()
