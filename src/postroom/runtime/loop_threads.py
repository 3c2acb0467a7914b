"""The default executor of the workers' event loop, whose threads serve one event after another."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from typing import ParamSpec, TypeVar

from .extension import Extension
from .runtime import current

P = ParamSpec("P")
T = TypeVar("T")


class LoopThreads(ThreadPoolExecutor):
    """Runs each call inside the extensions' ``around_thread``, so that it leaves no state behind on its thread."""

    def __init__(self) -> None:
        super().__init__(thread_name_prefix="asyncio")

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        managers = [each.around_thread() for each in current().extensions.select(Extension.around_thread)]

        def call() -> T:
            with ExitStack() as stack:
                for manager in managers:
                    stack.enter_context(manager)
                return function(*args, **kwargs)

        return super().submit(call)
