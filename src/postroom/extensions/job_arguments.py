"""Turns the calls of a job into payloads, which have the arguments by their names."""

import inspect
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, Final

from postroom.errors import WrongPayload

from .enqueuer import hint_for_call

OPEN_IT_YOURSELF: Final = (
    "Only its framework resolves a marker such as Depends(…). Pass a value instead, or open a session or a client "
    "inside the job or in a lifespan"
)

_MARKER_MODULES: Final = (
    "fastapi.params",
    "pydantic.fields",
    "litestar.params",
    "litestar.di",
    "taskiq_dependencies",
    "fast_depends",
    "dependency_injector.wiring",
)
_PLAIN: Final = frozenset((int, str, float, bool, type(None), list, dict))


class Arguments:
    """Implements ``enqueuer.Payloads`` for a job. With ``fills_defaults``, a payload also has the arguments that the
    call has left out, because one of them may be the queue's key."""

    def __init__(self, job: str, signature: inspect.Signature, fills_defaults: bool) -> None:
        self._job = job
        self._signature = signature
        parameters = signature.parameters
        self._positional = [name for name, its in parameters.items() if its.kind is not its.KEYWORD_ONLY]
        defaults = {name: its.default for name, its in parameters.items() if its.default is not its.empty}
        self._names = frozenset(parameters)
        self._required = self._names.difference(name for name in defaults if not is_marker(defaults[name]))
        self._defaults = defaults if fills_defaults else {}

    def of_call(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        # ``Signature.bind`` would take as long as the rest of a bulk enqueue, so it only explains a mistake.
        payload = dict(zip(self._positional, args, strict=False), **kwargs)
        if len(payload) != len(args) + len(kwargs) or not self._required <= payload.keys() <= self._names:
            self._refuse_call(args, kwargs)
        if not _PLAIN.issuperset(map(type, payload.values())):
            self._refuse_markers(payload.items())
        return {**self._defaults, **payload} if self._defaults else payload

    def of_item(self, item: Any) -> dict[str, Any]:
        if type(item) is dict and self._required <= item.keys() <= self._names and not self._defaults:
            if not _PLAIN.issuperset(map(type, item.values())):
                self._refuse_markers(item.items())
            return item
        if isinstance(item, tuple):
            return self.of_call(item, {})
        if isinstance(item, Mapping) and all(isinstance(name, str) for name in item):
            return self.of_call((), item)
        example = ", ".join(f'"{name}": …' for name in self._signature.parameters)
        raise WrongPayload(
            f"each call for {self._job}.enqueue_many is a dict or a tuple of arguments, as in [{{{example}}}], "
            f"and this is of type {type(item).__name__}"
        )

    def _refuse_call(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        try:
            call = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            names = ", ".join(self._signature.parameters)
            hint = hint_for_call([name for name in kwargs if name not in self._names])
            raise WrongPayload(f"job {self._job!r} takes ({names}): {error}{hint}") from None
        call.apply_defaults()
        self._refuse_markers(call.arguments.items())

    def _refuse_markers(self, arguments: Iterable[tuple[str, Any]]) -> None:
        for name, value in arguments:
            if is_marker(value):
                raise WrongPayload(
                    f"job {self._job!r} would get {type(value).__name__}(…) itself as its argument {name!r}. "
                    f"{OPEN_IT_YOURSELF}"
                )


def is_marker(value: object) -> bool:
    """Returns whether this is a marker for dependency injection, such as FastAPI's ``Depends(…)``."""
    return _is_marker_type(type(value))  # type: ignore[arg-type]  # every class is hashable


@lru_cache(1000)
def _is_marker_type(kind: type) -> bool:
    return any(each.__module__.startswith(_MARKER_MODULES) for each in kind.__mro__)
