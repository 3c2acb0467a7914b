"""Finds the environment variables without which a service would have other settings than this command has.

It imports the application in new processes, with this command's variables and with only those of a service. A value
that differs although the variables are the same, such as a random key or the time of the start, is ignored.
"""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from postroom.core.runtime import parent
from postroom.core.runtime.runtime import current
from postroom.errors import SettingsError

from . import snapshot
from .env_file import EnvFile
from .plan import DeploymentPlan
from .snapshot import Snapshot, digest

IMPORT_TIMEOUT: Final = 300.0
MAX_ROUNDS: Final = 4
"""How often a difference must be seen if no variable explains it."""
MAX_SHOWN_SETTINGS: Final = 5

_SESSION_VARIABLES: Final = re.compile(
    r"PATH|HOME|USER|LOGNAME|SHELL|HOSTNAME|PWD|TMPDIR|XDG_\w+|LANG|LANGUAGE|LC_\w+"
    r"|TERM|COLORTERM|COLUMNS|LINES|NO_COLOR|FORCE_COLOR|PYTHONDONTWRITEBYTECODE"
    r"|OLDPWD|SHLVL|_|SSH_\w+|SUDO_\w+|VIRTUAL_ENV\w*|CONDA_\w+"
)
"""The variables that describe a login or its terminal. A service has its own, so their effects are not compared."""


class Difference(NamedTuple):
    """The ``settings`` that a service would get wrong, and the ``variables`` that it lacks, as far as they are known.
    ``settings`` is empty if the service could not import the application at all."""

    variables: list[str]
    settings: list[str]

    def refusal(self, env_file: EnvFile | None) -> str:
        names = ", ".join(self.variables) or "some environment variables"
        effect = "could not import the application"
        if self.settings:
            effect = "would run with other settings"
        if self.settings and not self.variables:
            effect += f" ({', '.join(self.settings[:MAX_SHOWN_SETTINGS])})"
        if env_file is None:
            return (
                f"the services {effect}, because they would lack {names}. Write the application's variables into a"
                " file, as lines NAME=value, and add --env-file PATH"
            )
        remedy = "Give the file a line NAME=value for each, and run this command with the same values"
        if env_file.has_byte_order_mark or env_file.has_carriage_returns:
            remedy += (
                ". A shell misreads this file's Windows line ends or byte-order mark, so save it without them"
                " before you load it"
            )
        return (
            f"the services {effect}, because {env_file.path} and this command's environment differ in {names}."
            f" {remedy}"
        )


def find_difference(plan: DeploymentPlan, app: str, from_file: Mapping[str, str]) -> Difference | None:
    """Returns how the settings of the plan's services, which also get the variables ``from_file``, would differ from
    those of this command. Raises SettingsError if no variables would give them these settings."""
    session = {name: value for name, value in os.environ.items() if _SESSION_VARIABLES.fullmatch(name)}
    service_environment = {**session, **plan.environment, **from_file}
    flags = {f"POSTROOM_{name.upper()}": value for name, value in current().configuration.flags().items()}
    own_environment = {**os.environ, **flags, **plan.environment}
    own_environment |= {name: value for name, value in from_file.items() if _SESSION_VARIABLES.fullmatch(name)}
    own_environment.pop(parent.VARIABLE, None)
    own = _take_snapshot(plan, app, own_environment)
    if not own.values:
        raise SettingsError(
            f"the services could not import the application. To see why, run this in {plan.directory}:"
            f" {' '.join(plan.postroom_command('doctor'))}"
        )
    module = plan.environment.get("DJANGO_SETTINGS_MODULE")
    if module is not None and own.environment.get("DJANGO_SETTINGS_MODULE") != digest(module):
        raise SettingsError(
            f"the services would not use the settings {module}, because your manage.py replaces"
            " DJANGO_SETTINGS_MODULE: let it call os.environ.setdefault"
        )
    paths = list(own.values)
    for _ in range(MAX_ROUNDS):
        service = _take_snapshot(plan, app, service_environment)
        paths = [path for path in paths if service.values.get(path) != own.values[path]]
        if paths:  # This import comes last, so that any value that follows the clock has changed too.
            repeated = _take_snapshot(plan, app, own_environment)
            paths = [path for path in paths if repeated.values.get(path) == own.values[path]]
        if not paths:
            return None
        variables = _find_causes(own, service, paths)
        if variables:
            break
    settings = dict.fromkeys(path.partition("\n")[0] for path in paths)
    return Difference(variables, list(settings) if service.values else [])


def _find_causes(own: Snapshot, service: Snapshot, paths: list[str]) -> list[str]:
    """Returns the variables that the application uses, and that differ between the snapshots."""
    used = own.read | service.read
    for path in paths:
        setting = path.partition("\n")[0]
        if setting.startswith("postroom."):
            used.add(setting.replace(".", "_").upper())
    if own.has_read_all:  # As pydantic does. Such a variable is named like its setting, or has the same value.
        keys = {path.rpartition("\n")[2].strip("'").upper() for path in paths if path.count("\n") in (1, 2)}
        endings = tuple(f"_{key}" for key in keys)
        values = {own.values[path] for path in paths} - {digest(""), *map(own.environment.get, used)}
        used |= {name for name, value in own.environment.items() if f"_{name}".endswith(endings) or value in values}
    return sorted(name for name in used if own.environment.get(name) != service.environment.get(name))


def _take_snapshot(plan: DeploymentPlan, app: str, environment: Mapping[str, str]) -> Snapshot:
    """Imports the application as a service would. Its output is discarded, because it may show secrets."""
    program = plan.command[1]
    first_path = Path(plan.directory) if program == "-m" else Path(program).resolve().parent
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "snapshot.json")
        try:
            subprocess.run(
                [sys.executable, "-P", "-m", snapshot.__name__, app, first_path, result],
                cwd=plan.directory,
                env={**environment, **plan.import_environment, "PYTHONHASHSEED": "0"},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                timeout=IMPORT_TIMEOUT,
                check=True,
            )
            return msgspec.json.decode(result.read_bytes(), type=Snapshot)
        except subprocess.SubprocessError, FileNotFoundError:
            return Snapshot()
