"""What a process tells its child processes about its broker, so that none of them uses another one by accident.

Settings are kept in memory, which only a forked child inherits. So the broker is also described in an environment
variable. Every program that the process starts can read that variable, so it never contains a password.
"""

import os
from functools import cache
from typing import Final

import msgspec

from postroom.base.system.libraries import imported
from postroom.base.url import masked_url

VARIABLE: Final = "POSTROOM_PARENT"


class Parent(msgspec.Struct, frozen=True):
    """The broker of a process. A *location* is a broker's URL with its namespace and without its password.

    ``broker`` is the URL that a child takes over, if there is one: that of a flag, or of a process without
    application settings. ``configured_by`` names these settings. ``overridden`` has their folder and location, if a
    flag overrides them, and ``replaced`` has the same for earlier calls of ``configure``.
    """

    location: str
    source: str
    broker: str | None
    app: str | None
    variables: list[str]
    configured_by: str
    overridden: list[tuple[str, str]]
    replaced: list[tuple[str, str]]

    def has_same_application(self, app: str | None, configured: tuple[str, str] | None) -> bool:
        """Returns whether this process should use the parent's broker: nobody has chosen other broker variables,
        another ``app`` or other settings for it. ``configured`` is the folder and the location of its application
        settings."""
        if variables() != self.variables:
            return False
        if app is not None and app.partition(":")[0] != (self.app or "").partition(":")[0]:
            return False
        if configured is None or configured in self.overridden:
            return True
        # A child of ``multiprocessing`` repeats the parent's imports, but not what the parent has done since.
        multiprocessing = imported("multiprocessing")
        return configured in self.replaced and bool(multiprocessing and multiprocessing.parent_process())

    def refusal(self, location: str) -> str:
        """Returns the error for a child that would use the broker at ``location``."""
        if self.source == "flag" and self.broker is None:
            advice = "A password in --broker is not passed on: set POSTROOM_BROKER instead of that flag"
        elif self.configured_by == "configure()":
            advice = "Call configure() as the parent does, in a module that this process imports"
        else:
            advice = "Call django.setup() first, as in ProcessPoolExecutor(initializer=django.setup)"
        return (
            f"this process would use the broker {location}, but the process that started it uses {self.location}. "
            f"{advice}. If the other broker is intended, name it in POSTROOM_BROKER for this process"
        )


def variables() -> list[str]:
    """Returns the values of ``POSTROOM_BROKER``, without its password, and of ``POSTROOM_NAMESPACE``."""
    return [without_password(os.environ.get("POSTROOM_BROKER", "")), os.environ.get("POSTROOM_NAMESPACE", "")]


def without_password(url: str) -> str:
    return url if not url or url.startswith(("sqlite:", "database")) else masked_url(url)


@cache
def inherited() -> Parent | None:
    """Returns the parent process's description of its broker from the environment, or None if there is no valid
    one."""
    try:
        return msgspec.json.decode(os.environ.get(VARIABLE, "null"), type=Parent | None)
    except msgspec.DecodeError, UnicodeError:  # another version of Postroom may have written it
        return None


def tell_children(own: Parent | None) -> None:
    """Stores ``own`` in the environment, for the children that this process starts from now on. With None, passes on
    the description that it has inherited."""
    inherited_description = inherited()  # it must be read before it is overwritten
    description = own or inherited_description
    if description:
        os.environ[VARIABLE] = msgspec.json.encode(description).decode()
    else:
        os.environ.pop(VARIABLE, None)
