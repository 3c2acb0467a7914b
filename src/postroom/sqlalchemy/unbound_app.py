"""Reports a FastAPI or Starlette application that was not passed to ``bind``.

Postroom sees nothing of such an application's requests, so this module looks at the stack and the thread instead.
``is_pooled`` says whether the caller runs on one of Starlette's threads.
"""

import asyncio
import logging
import sys
from collections.abc import Iterator
from types import FrameType

from postroom.errors import SettingsError

from .binding import Binding

log = logging.getLogger("postroom")


def warn_if_in_request(what: str, binding: Binding, is_pooled: bool) -> None:
    """Logs a warning the first time that a session holds an event in a request whose response Postroom cannot see."""
    if binding.has_warned_of_app or "starlette.routing" not in sys.modules:
        return
    if is_pooled or any(_module_of(frame) == "starlette.routing" for frame in _stack()):
        binding.has_warned_of_app = True
        log.warning(
            "%s waits in memory until its session ends, which may be after the response. If it cannot be stored "
            "then, it is lost although the request has succeeded: pass the application, as in bind(Session, app=app)",
            what,
        )


def refuse_publish_in_request(is_pooled: bool) -> None:
    """Raises SettingsError if this may be a request. Call it if a dependency has a session that is out of reach."""
    if asyncio._get_running_loop() is not None or is_pooled:
        raise SettingsError(
            "nothing was enqueued, because a blocking dependency has opened a session on a thread of its own, "
            "and Postroom cannot tell for which request: pass the application, as in bind(engine, app=app)"
        )


def is_entering_dependency() -> bool:
    """Returns whether this thread of the pool was asked to enter a generator, as for a dependency with ``yield``."""
    for frame in _stack():
        if frame.f_back is not None and _module_of(frame.f_back).startswith("anyio."):
            return frame.f_code.co_name == "__enter__"
    return False


def _stack() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
