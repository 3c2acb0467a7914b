"""Notices saved Python files, for ``--reload``."""

import asyncio
import logging
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib.util import cache_from_source, find_spec
from pathlib import Path

lazy import watchfiles

from postroom.errors import PostroomError

log = logging.getLogger("postroom")

# watchfiles collects changes until there is a quiet period, or until the batch has lasted too long.
_QUIET_MILLISECONDS = 50
_MAX_BATCH_MILLISECONDS = 200


def require_watchfiles() -> None:
    if find_spec("watchfiles") is None:
        raise PostroomError("--reload needs watchfiles: pip install 'postroom[reload]'")


class SourceWatcher:
    """Watches a growing set of folders, and remembers a save until somebody waits for it."""

    def __init__(self) -> None:
        self._save_event = asyncio.Event()
        self._tasks: dict[Path, asyncio.Task[None]] = {}

    def add(self, folders: Iterable[str]) -> None:
        for folder in sorted(Path(folder).resolve() for folder in folders):
            if folder.is_dir() and not any(map(folder.is_relative_to, self._tasks)):
                self._tasks[folder] = asyncio.create_task(self._watch(folder))

    async def wait_for_save(self) -> None:
        await self._save_event.wait()
        self._save_event.clear()

    def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()

    async def _watch(self, folder: Path) -> None:
        try:
            await watch_sources([str(folder)], self._save_event.set)
        except (OSError, RuntimeError, ExceptionGroup) as error:
            text = (
                "saved files in %s are not reloaded, because the folder cannot be watched: %r. Restart the worker "
                "with WATCHFILES_FORCE_POLLING=1"
            )
            log.error(text, folder, error)


async def watch_sources(folders: list[str], on_change: Callable[[], None]) -> None:
    """Calls ``on_change`` when Python files below the folders were saved, created or deleted, after deleting their
    bytecode. Changes within 50 ms cause one call."""
    is_source = watchfiles.PythonFilter()

    def is_source_or_folder(change: watchfiles.Change, path: str) -> bool:
        return is_source(change, path) or (change is watchfiles.Change.added and os.path.isdir(path))  # noqa: PTH112

    async for changes in watchfiles.awatch(
        *folders,
        watch_filter=is_source_or_folder,
        debounce=_MAX_BATCH_MILLISECONDS,
        step=_QUIET_MILLISECONDS,
        ignore_permission_denied=True,
    ):
        # The files of a new folder may have been written before it was watched.
        for change, path in list(changes):
            if change is watchfiles.Change.added:
                for folder, _, names in os.walk(path):
                    changes.update((change, f"{folder}/{name}") for name in names)
        sources = [path for change, path in changes if is_source(change, path)]
        for path in sources:
            # Python compares only size and second of a source with its compiled file. So it would miss a second save
            # within one second.
            with suppress(OSError):
                Path(cache_from_source(path)).unlink()
        if sources:
            on_change()
