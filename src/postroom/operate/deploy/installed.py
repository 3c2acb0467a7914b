"""Tells whether the installed files with a plan's name belong to another installation, such as production's when the
plan is for staging."""

import hashlib
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from postroom.base.system.release_folder import RELEASE_NAME
from postroom.base.url import masked
from postroom.core.runtime.runtime import current, settings
from postroom.errors import SettingsError

from .plan import DeploymentPlan

UNITS_FOLDER: Final = "/etc/systemd/system"
SUPERVISOR_FILES: Final = ("/etc/supervisor/conf.d/{}.conf", "/etc/supervisord.d/{}.ini")
CRON_FILE: Final = "/etc/cron.d/{}"

_WORKING_DIRECTORY: Final = re.compile(r"^(?:WorkingDirectory|directory)=(.*)|^\* .*? cd '?(.*?)'? && ", re.MULTILINE)
_INSTALLATION: Final = re.compile(r"^[#;] Installation: (.*)", re.MULTILINE)


class Installation(msgspec.Struct, omit_defaults=True):
    """What a file says about its installation. ``digest`` stands for the application and its broker."""

    digest: str = ""
    environment: str | None = None
    env_file: str | None = None


def installation_line(plan: DeploymentPlan) -> str:
    """Returns the comment by which ``refuse_to_replace`` recognizes a file."""
    return f"Installation: {msgspec.json.encode(_installation_of(plan)).decode()}"


def refuse_to_replace(plan: DeploymentPlan, program: str) -> None:
    """Raises SettingsError if files with the plan's name belong to another installation whose folder still exists."""
    for file, text in _installed_files(plan.name, program):
        match = _WORKING_DIRECTORY.search(text)
        if match is None:
            continue
        folder = re.sub(r"[%\\]%", "%", match[1] or match[2] or "")
        if not _is_gone(folder) and not _is_same(plan, _installation_in(text), folder):
            raise SettingsError(
                f"{file} belongs to another installation, in {folder}. Give this one a name of its own with"
                " --name NAME. If it is meant to take the place of that one, delete that one's files first"
            )


def _is_same(plan: DeploymentPlan, installed: Installation, folder: str) -> bool:
    """Returns whether the plan is for the installation that runs in ``folder``, or for another release of it."""
    own = _installation_of(plan)
    if _both_differ(own.environment, installed.environment):
        return False
    if own.digest == installed.digest:
        release = RELEASE_NAME
    elif _both_differ(own.env_file, installed.env_file):
        return False
    else:
        release = f"(?<=/releases/){RELEASE_NAME}"
    return re.sub(release, "*", os.path.realpath(folder)) == re.sub(release, "*", os.path.realpath(plan.directory))


def _both_differ(first: str | None, second: str | None) -> bool:
    return None not in (first, second) and first != second


def _installation_of(plan: DeploymentPlan) -> Installation:
    identity = ascii((current().configuration.program(), masked(settings().broker)))
    return Installation(hashlib.sha256(identity.encode()).hexdigest()[:16], settings().environment, plan.env_file)


def _installation_in(text: str) -> Installation:
    with suppress(msgspec.DecodeError):
        if match := _INSTALLATION.search(text):
            return msgspec.json.decode(match[1], type=Installation)
    return Installation()  # The files of release 0.10 have no such line.


def _installed_files(name: str, program: str) -> Iterator[tuple[Path, str]]:
    """Yields the path and the text of the installed files that the output for ``program`` would replace."""
    if program == "supervisor":
        files = [Path(pattern.format(name)) for pattern in SUPERVISOR_FILES]
    elif program in ("cron", "nagios"):  # Nagios reads the results of cron.
        files = [Path(CRON_FILE.format(name))]
    else:
        folders = filter(None, [UNITS_FOLDER, *os.environ.get("SYSTEMD_UNIT_PATH", "").split(":")])
        units = ["metrics"] if program == "prometheus" else ["queue@", "worker"]  # The output has one of these.
        files = [Path(folder, f"{name}-{unit}.service") for folder in folders for unit in units]
    for file in files:
        with suppress(OSError):
            yield file, file.read_text(errors="replace")


def _is_gone(folder: str) -> bool:
    try:
        Path(folder).stat()
    except OSError as error:  # Another installation's folder may be closed to this user.
        return isinstance(error, FileNotFoundError)
    return False
