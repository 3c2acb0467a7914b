"""Runs the lifespan of an ASGI application as a server does: https://asgi.readthedocs.io/en/latest/specs/lifespan.html"""

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager
from typing import Any
lazy import asyncio

from postroom.errors import PostroomError

State = dict[str, Any]


@asynccontextmanager
async def run(app: Any) -> AsyncIterator[State]:
    """Starts the application, yields its state, and shuts it down. Raises what the application raises. If it ends
    before its shutdown, the calling task is cancelled."""
    state: State = {}
    scope = {"type": "lifespan", "asgi": {"version": "3.0", "spec_version": "2.0"}, "state": state}
    to_app: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
    from_app: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
    caller = asyncio.current_task()
    task = asyncio.ensure_future(app(scope, to_app.get, from_app.put))
    task.add_done_callback(
        lambda _: from_app.put_nowait({"type": "", "message": "it has returned without an answer"})
    )

    async def ask(phase: str) -> None:
        to_app.put_nowait({"type": f"lifespan.{phase}"})
        answer = await from_app.get()
        if answer["type"] != f"lifespan.{phase}.complete":
            if task.done():
                task.result()
            raise PostroomError(f"the {phase} of the ASGI application has failed: {answer.get('message', '')}")

    def interrupt(_: object) -> None:
        if caller is not None:
            caller.cancel()

    try:
        await ask("startup")
        if task.done():  # it has nothing to shut down
            yield state
            return
        task.add_done_callback(interrupt)
        try:
            yield state
        finally:
            task.remove_done_callback(interrupt)
            await ask("shutdown")
    finally:
        task.cancel()


def observe(app: Any, running: Callable[[State], AbstractContextManager[None]]) -> None:
    """Patches a Starlette or FastAPI application so that ``running(state)`` is entered for as long as a server or a
    test client runs its lifespan. Does nothing for other applications. Requests are not affected."""
    router: Any = getattr(app, "router", None)
    original: Any = getattr(router, "lifespan", None)
    if not inspect.iscoroutinefunction(original):
        return

    async def observed(scope: Any, receive: Any, send: Any) -> None:
        with ExitStack() as stack:

            async def observing(message: Any) -> None:
                stack.close()
                if message["type"] == "lifespan.startup.complete":
                    stack.enter_context(running(scope.get("state", {})))
                await send(message)

            await original(scope, receive, observing)

    router.lifespan = observed
