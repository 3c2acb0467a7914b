"""Tells whether the broker's file is inside the folder of a release, where the next deploy would leave it behind."""

import re
from pathlib import Path
from typing import Final

from .release_link import find_link

RELEASE_NAME: Final = r"[^/]*\d[^/]*"
"""Matches the name of a release's folder, such as a date, a version or a commit."""


def describe_file_in_release(file: Path | None) -> str:
    """Returns sentences that name the release around the broker's ``file`` and a better place, or "" if there is no
    such release. ``file`` must be a real path, so that a link from the release to a lasting file does not count."""
    if file is None:
        return ""
    found = _find_release(file.parent)
    if found is None:
        return ""
    release, site = found
    folder = site / "shared"
    return (
        f"The next release will leave the waiting jobs behind. They are in {file}, and {release} is the folder of"
        f" one release. Stop the application and its workers, move {file.name}* to a lasting folder such as {folder},"
        " and name that folder in the setting broker."
    )


def _find_release(folder: Path) -> tuple[Path, Path] | None:
    """Returns the release that contains ``folder``, and the folder around all releases."""
    for release in (folder, *folder.parents):
        if release.parent.name == "releases" and re.fullmatch(RELEASE_NAME, release.name):
            return release, release.parent.parent
    link = find_link(folder, also_try=[parent / "current" for parent in folder.parents])
    if link is None:
        return None
    release = link.resolve()
    # Other links only lead to another disk, such as /srv/shop to /mnt/shop, or /data to /mnt/disk1.
    is_top_level = link.parent == link.parent.parent
    selects_version = release.name != link.name and re.fullmatch(RELEASE_NAME, release.name) and not is_top_level
    if link.name == "current" or selects_version:
        return release, link.parent
    return None
