"""The keyword ``event_id`` of Zulip's API, which the functions of jobs and flows accept under a name of their own."""

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

from postroom.errors import PostroomError

F = TypeVar("F", bound=Callable[..., Any])


def given_twice(function: str, name: str) -> PostroomError:
    """Returns the error for a call that has both ``event_id`` and the argument ``name``, which means the same."""
    return PostroomError(f"{function} was given both {name} and event_id, which mean the same: leave out event_id=")


def accepts_event_id(method: F) -> F:
    """Lets a method whose first parameter is ``job_id`` accept that argument as ``event_id`` too."""

    def renamed(args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        if "event_id" in kwargs:
            if args or "job_id" in kwargs:
                raise given_twice(method.__name__, "job_id")
            kwargs["job_id"] = kwargs.pop("event_id")
        return kwargs

    @wraps(method)
    def call(self: object, *args: Any, **kwargs: Any) -> Any:
        return method(self, *args, **renamed(args, kwargs))

    @wraps(method)
    async def call_async(self: object, *args: Any, **kwargs: Any) -> Any:
        return await method(self, *args, **renamed(args, kwargs))

    return cast(F, call_async if inspect.iscoroutinefunction(method) else call)
