"""Imports an application, and describes its errors in one line."""

import sys
from types import ModuleType

from postroom.base.exception_text import describe_import_error
from postroom.base.settings import describe_app
from postroom.base.system.application_log import restore_own_loggers
from postroom.base.system.standard_output import stdout_to_stderr
from postroom.core.queues import discovery
from postroom.errors import DeclarationError, PostroomError


def load_application(app: str) -> ModuleType:
    """Imports the application, and returns its module. Raises PostroomError; any other exception becomes a
    DeclarationError in one line. What the import prints goes to stderr."""
    if sys.stdout is not None:
        sys.stdout.flush()
    try:
        with stdout_to_stderr():
            return discovery.load(app)
    except PostroomError:
        raise
    except Exception as error:
        raise DeclarationError(f"{describe_app(app)} cannot be imported: {describe_import_error(error)}") from error
    finally:
        restore_own_loggers()
