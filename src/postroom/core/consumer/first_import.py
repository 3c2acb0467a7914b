"""Has a consumer's first executor import the application, and tries again if that fails."""

import asyncio
import logging
import os
import random
from contextlib import suppress
from importlib.util import find_spec

from postroom.base.policy.retry import restart_delay
from postroom.base.settings import describe_app
from postroom.base.system.child_processes import PYTHONPATH_END
from postroom.base.system.libraries import is_library
from postroom.base.system.source_watcher import SourceWatcher
from postroom.core.executor.protocol import Declared
from postroom.errors import DeclarationError

from .processes.executor_process import ExecutorProcess
from .processes.executors import Executors

log = logging.getLogger("postroom")


def guess_source_folders(app: str) -> list[str]:
    """Returns the folders to watch until the application has been imported, and can name its own."""
    folders = ["."]
    for variable in ("PYTHONPATH", PYTHONPATH_END):
        folders += os.environ.get(variable, "").split(os.pathsep)
    module_name = app.partition(":")[0]
    top_level_name = module_name.partition(".")[0]
    with suppress(ImportError, ValueError):
        if spec := find_spec(top_level_name):
            folders += spec.submodule_search_locations or ()
    return [folder for folder in folders if not is_library(folder)]


async def start_first_executor(
    executors: Executors, app: str, sources: SourceWatcher, *, reload: bool, until_empty: bool
) -> tuple[ExecutorProcess, Declared]:
    """Starts the first executor, and returns it with the declarations. Raises DeclarationError if the import fails,
    unless ``reload`` lets it wait for a correction. A dead executor is restarted with backoff, except with
    ``until_empty``."""
    app_name = describe_app(app)
    failure_count = 0
    while True:
        try:
            return await executors.import_application()
        except DeclarationError as error:
            if not reload:
                raise DeclarationError(f"{app_name} cannot be started:\n{error}") from None
            log.error(
                "%s cannot be started:\n%s\nFix the error. The worker is waiting for a file to be saved, and then "
                "tries again",
                app_name,
                error,
            )
            await sources.wait_for_save()
            continue
        except ChildProcessError as error:
            if until_empty:
                raise DeclarationError(f"{app_name} cannot be imported: {error}") from None
            if failure_count == 0:
                log.error("cannot import %s: %s. No job runs yet, and Postroom keeps trying", app_name, error)
        await asyncio.sleep(restart_delay(failure_count, random.random()))
        failure_count += 1
