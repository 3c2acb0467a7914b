"""The results of diagnostics, which ``postroom doctor`` and Django's deployment checks print."""

from functools import partial
from typing import Literal

from msgspec import Struct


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
