"""Finds the environment variables that look like Postroom's, and have no effect."""

import os
import re
from typing import Final

from postroom.base.settings import SETTINGS, Settings
from postroom.errors import SettingsError, did_you_mean
lazy from postroom.base.text.guesses import VARIABLES

_VARIABLES: Final = {f"POSTROOM_{name.upper()}": name for name in SETTINGS if name != "programs"}
_OTHER_VARIABLES: Final = re.compile(
    # Postroom sets these itself.
    r"POSTROOM_(MANAGE|PARENT|PYTHONPATH_BEFORE|PYTHONPATH_END|WITHOUT_PROJECT|WORKER_NUM|TEST_.*)"
    r"|POSTROOM_(.*_)?(SERVICE_HOST|SERVICE_PORT.*|PORT|PORT_\d.*)"  # Kubernetes describes its services in these.
)
_BROKER_URL: Final = re.compile(r"(sqlite|postgres|amqp)[\w+]*://")


def unknown_variables() -> list[str]:
    """Returns the names of these variables, unless they are blank."""
    names = [name for name in os.environ if name.startswith("POSTROOM_") and name not in _VARIABLES]
    return sorted(name for name in names if not _OTHER_VARIABLES.fullmatch(name) and os.environ[name].strip())


def refuse_misspelled(settings: Settings) -> None:
    """Raises SettingsError if an unknown variable seems to be meant for a setting that has its default. If the
    setting has a value, the application may have read that variable itself."""
    for variable in unknown_variables():
        intended = _intended(variable)
        if intended is not None and settings.sources[_VARIABLES[intended]] == "default":
            raise SettingsError(describe_unknown(variable))


def describe_unknown(variable: str) -> str:
    """Returns a sentence about an unknown variable, without its value."""
    if intended := _intended(variable):
        return f"the environment variable {variable} has no effect: rename it to {intended}, or remove it"
    hint = did_you_mean(variable.removeprefix("POSTROOM_"), [name.upper() for name in _VARIABLES.values()])
    return f"the environment variable {variable} has no effect, because there is no such setting{hint}"


def _intended(variable: str) -> str | None:
    """Returns the variable that an unknown one was probably meant to be."""
    if variable in VARIABLES:
        return VARIABLES[variable]
    name = re.sub(r"_(URL|URI|FILE)$", "", variable.upper())
    for known in _VARIABLES:
        if known in (name, variable.upper()) or did_you_mean(variable, [known], "", only_typos=True):
            return known
    return "POSTROOM_BROKER" if _BROKER_URL.search(os.environ[variable]) else None
