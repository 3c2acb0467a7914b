"""What ``@job(remote=True)`` and ``@flow(remote=True)`` have in common."""

import inspect
from functools import wraps
from typing import Any, Final, NoReturn

from postroom.errors import DeclarationError, PostroomError
from postroom.extend import Specification

STUB_OPTIONS: Final = (
    "version",
    "queue",
    "expires",
    "max_bytes",
    "priorities",
    "order_by",
    "unique_by",
    "fair_by",
    "limit_by",
    "limit",
    "rate",
    "cost",
    "cost_rate",
)
"""The options that an enqueue reads. ``limit`` and the rates decide which kind of key ``limit_by`` is."""


def stub_specification(subject: str, specification: Specification) -> Specification:
    """Returns the options for a stub's route. Raises DeclarationError for one that only a worker would read."""
    for option in specification.given:
        if option not in STUB_OPTIONS:
            raise DeclarationError(
                f"{subject} is a stub, so {option} would have no effect: give it in the service that runs it. A stub "
                f"takes {', '.join(STUB_OPTIONS)}"
            )
    return specification.replace(upgrade=_refuse_upgrade) if specification["version"] > 1 else specification


def _refuse_upgrade(data: Any, version: int) -> NoReturn:
    raise PostroomError(f"a stub cannot convert arguments of version {version}: give them again in its own version")


def stub_function(function: Any) -> Any:
    """Returns a function with the same name and signature that refuses to be called, because the empty body would
    seem to have done the work. Anything but a function is returned as it is, for the declaration to refuse."""
    if not inspect.isfunction(function):
        return function

    @wraps(function)
    def refuse(*args: Any, **kwargs: Any) -> NoReturn:
        name = function.__name__
        raise PostroomError(f"{name} is a stub, and only another service can run it: write {name}.enqueue(…)")

    return refuse
