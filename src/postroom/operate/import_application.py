"""Imports an application, and describes its errors in one line."""

import traceback
from types import ModuleType

from postroom.base.settings import describe_app
from postroom.core.queues import discovery
from postroom.errors import DeclarationError, PostroomError


def load_application(app: str) -> ModuleType:
    """Imports the application, and returns its module. Raises PostroomError; any other exception becomes a
    DeclarationError in one line."""
    try:
        return discovery.load(app)
    except PostroomError:
        raise
    except Exception as error:
        raise DeclarationError(f"{describe_app(app)} cannot be imported: {describe_import_error(error)}") from error


def describe_import_error(error: Exception) -> str:
    """Returns one line with an import error's type and message, and the file and line that raised it."""
    what = traceback.format_exception_only(error)[-1].strip()
    if isinstance(error, SyntaxError):
        return f"{what} ({error.filename}, line {error.lineno})"
    # Skip the frames of the import system.
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if "importlib" not in frame.filename]
    return f"{what} ({frames[-1].filename}, line {frames[-1].lineno})" if frames else what
