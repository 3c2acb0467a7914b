"""A pool of threads that passes no context variable from one call to another."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context
from functools import partial


class IsolatedThreadPool(ThreadPoolExecutor):
    """Starts each thread and each call with an empty context."""

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        call = partial(Context().run, function, *args, **kwargs)
        return Context().run(super().submit, call)
