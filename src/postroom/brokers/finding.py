"""The results of diagnostics, which ``postroom doctor`` and Django's deployment checks print."""

import shlex
from functools import partial
from typing import Literal

from msgspec import Struct

from postroom.base.policy.checks import CheckState, Level
from postroom.base.system.disks import Disk


class Finding(Struct, frozen=True):
    """The result of one check: ``about`` names its subject, ``what`` describes it, and ``mend`` is the remedy."""

    level: Literal["ok", "warning", "problem"]
    about: str
    what: str
    mend: str = ""


ok = partial(Finding, "ok")
warning = partial(Finding, "warning")
"""A warning means that the setup works, but may be unintended or may not work for long."""
problem = partial(Finding, "problem")


def risk(check: str, what: str, mend: str) -> tuple[str, Finding]:
    """Returns an item of ``Broker.risks``. ``check`` is the id of its system check."""
    return check, warning("broker", what, mend)


class Hazard(Struct, frozen=True):
    """A problem in the broker's surroundings, for the list of problems. ``since`` is in seconds since the epoch."""

    level: Level
    state: CheckState
    subject: str
    what: str
    mend: str
    since: float | None = None


def low_disk(disk: Disk, user: str) -> Hazard:
    """Returns the hazard of a disk that is nearly full. ``user`` says what needs the disk."""
    level = Level.CRITICAL if disk.critical else Level.WARNING
    what = f"{disk.describe()}, which {user} uses"
    mend = f"du -xh --max-depth=2 {shlex.quote(disk.path)}"
    return Hazard(level, CheckState.DISK_FULL, f"disk {disk.host}:{disk.path}", what, mend)


def no_writes(why: str, mend: str = "postroom doctor") -> Hazard:
    """Returns the hazard of a broker that answers, but stores nothing."""
    what = f"it refuses writes, so events cannot be published: {why}"
    return Hazard(Level.CRITICAL, CheckState.NO_WRITES, "broker", what, mend)
