"""Follows a symbolic link such as ``/srv/shop/current``, which each deploy points to the folder of a new release.

The kernel resolves the link when a process enters the folder, so the process would stay in its first release."""

import os
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from . import process_usage
from .child_processes import PYTHONPATH_BEFORE, PYTHONPATH_END

PATH_VARIABLES: Final = ("PATH", "PYTHONPATH", PYTHONPATH_BEFORE, PYTHONPATH_END, "POSTROOM_MANAGE")
"""The environment variables from which a child process learns where the code is."""


def find_link(folder: Path, also_try: Iterable[Path] = ()) -> Path | None:
    """Returns the link through which this process has reached ``folder``, or None. It is looked for in the variable
    PWD, in the paths of Python and of the script, and in ``also_try``."""
    targets = _links_in_launch_paths(also_try)
    links = [link for link, target in targets.items() if folder.resolve().is_relative_to(target)]
    return max(links, key=lambda link: len(targets[link]), default=None)


def _find_moved_link(folder: Path) -> tuple[Path, Path] | None:
    """Returns a link that a deploy has moved since this process entered ``folder``, and the release that it pointed
    to before. That is the folder beside its new target which contains ``folder``."""
    started_at = process_usage.start_time(os.getpid())
    for link, target in _links_in_launch_paths().items():
        releases = Path(target).parent
        old_release = next((path for path in (folder, *folder.parents) if path.parent == releases != path), None)
        if old_release is None or started_at is None:
            continue
        with suppress(OSError):
            if link.lstat().st_ctime >= started_at:
                return link, old_release
    return None


def _links_in_launch_paths(also_try: Iterable[Path] = ()) -> dict[Path, str]:
    """Returns the target of each link in these paths, and in those by which this process was started."""
    launch_paths = [os.environ.get("PWD", ""), sys.executable, *sys.argv[:1]]
    candidates = []
    for path in (*map(Path, launch_paths), *also_try):
        if path.is_absolute():
            candidates += [path, *path.parents]
    # Unlike the methods of Path, these functions accept a forbidden folder and a loop of links.
    return {link: os.path.realpath(link) for link in candidates if os.path.islink(link)}  # noqa: PTH114


def with_folder_replaced(text: str, old: Path, new: Path) -> str:
    """Moves the paths within ``old`` to ``new``. ``text`` is a path, or a list of them as in PATH or in JSON."""
    # A path begins at the start, a colon or a quote. The folder's name ends at the end, a slash, a colon or a quote.
    pattern = rf'(?<![^:"]){re.escape(str(old))}(?![^/:"])'
    return re.sub(pattern, lambda _: str(new), text)


class ReleaseLink:
    """Chooses the release in which this process starts its children. Without a link, it changes nothing.

    The children get resolved paths, so that old code never imports a module of a newer release."""

    def __init__(self) -> None:
        folder = Path.cwd()
        self._link = find_link(folder)
        self._release = folder if self._link is None else self._link.resolve()
        if not folder.is_relative_to(self._release):  # The link has moved just now.
            self._link = None
            self._release = folder
        if self._link is None:
            self._link, self._release = _find_moved_link(folder) or (None, folder)
        self._entered_releases: set[Path] = set()
        self._subfolder = folder.relative_to(self._release)
        self._enter(self._release)
        with suppress(OSError):
            self.follow()  # That deploy's reload may have come before this process could take it.
        self._kept_release = self._release

    def follow(self) -> None:
        """Enters the release to which the link points now. Raises OSError if there is none."""
        if self._link is not None:
            self._enter(Path(os.path.realpath(self._link)))

    def keep(self) -> None:
        """Makes the entered release the one to which ``go_back`` returns."""
        self._kept_release = self._release

    def go_back(self) -> None:
        """Returns to the release that was kept last, unless it has been deleted."""
        with suppress(OSError):
            self._enter(self._kept_release)

    def lasting_path(self, path: str | None) -> str | None:
        """Returns a name for a release's file that stays valid after that release has been deleted."""
        if self._link is None or path is None:
            return path
        for release in self._entered_releases:
            path = with_folder_replaced(path, release, self._link)
        return path

    def _enter(self, release: Path) -> None:
        if self._link is None:
            return
        os.chdir(release / self._subfolder)
        for old_folder in (self._release, self._link):
            sys.executable = with_folder_replaced(sys.executable, old_folder, release)
            sys.path[:] = [with_folder_replaced(entry, old_folder, release) for entry in sys.path]
            for name in os.environ.keys() & PATH_VARIABLES:
                os.environ[name] = with_folder_replaced(os.environ[name], old_folder, release)
        self._release = release
        self._entered_releases.add(release)
