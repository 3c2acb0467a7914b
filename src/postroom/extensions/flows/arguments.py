"""The payload of a flow: the argument itself if the flow has one parameter after ``run``, and a JSON object of the
arguments if it has several. Each form also reads the other, so a deploy can give a flow a second parameter."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.errors import WrongPayload
from postroom.extend import Queue
from postroom.extensions.jobs.arguments import Arguments, check_known, fields_in
from postroom.extensions.jobs.enqueuer import hint_for_call


class NamedArguments(Arguments):
    """The arguments of a flow with several parameters."""

    def __init__(self, name: str, signature: inspect.Signature) -> None:
        super().__init__(name, signature)
        self._first = next(iter(signature.parameters))

    def adapt(self, event: Message, clock: Callable[[], float]) -> bytes:
        if h.CALL in event.headers or self._first in (fields_in(event.body) or ()):
            return super().adapt(event, clock)
        if event.body == b"null" and self._first not in self._required:
            return b"{}"
        return msgspec.json.encode({self._first: msgspec.Raw(event.body)})

    def of_restart(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        return self.of_call(args, kwargs)

    def bind(self, payload: Any) -> tuple[tuple[Any, ...], Mapping[str, Any]]:
        """Returns the arguments that follow ``run``."""
        return (), self.keywords(payload)


class SingleArgument:
    """The argument of a flow with one parameter, or with none. It implements ``enqueuer.Payloads``."""

    by_name = False

    def __init__(self, name: str, signature: inspect.Signature) -> None:
        self._name = name
        self._signature = signature
        self._parameter = next(iter(signature.parameters), None)

    def serve(self, queue: Queue[Any]) -> None:
        queue.adapt = self.adapt

    def adapt(self, event: Message, clock: Callable[[], float]) -> bytes:
        if h.CALL not in event.headers:
            return event.body
        check_known(self._name, frozenset(self._signature.parameters), event, clock)
        return bytes((fields_in(event.body) or {}).get(self._parameter or "", b"null"))

    def of_call(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        try:
            call = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            takes = "no payload" if self._parameter is None else f"one payload ({self._parameter})"
            hint = hint_for_call([name for name in kwargs if name != self._parameter])
            raise WrongPayload(f"flow {self._name!r} takes {takes}: {error}{hint}") from None
        call.apply_defaults()
        return next(iter(call.arguments.values()), None)

    def of_item(self, item: Any) -> Any:
        return item

    def of_restart(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Returns the payload for ``Run.restart``, which also accepts none, or one named ``payload``."""
        if len(args) + len(kwargs) <= 1 and kwargs.keys() <= {"payload"}:
            return args[0] if args else kwargs.get("payload")
        return self.of_call(args, kwargs)

    def bind(self, payload: Any) -> tuple[tuple[Any, ...], Mapping[str, Any]]:
        """Returns the arguments that follow ``run``."""
        if self._parameter is None:
            return (), {}
        if self._signature.parameters[self._parameter].kind is inspect.Parameter.KEYWORD_ONLY:
            return (), {self._parameter: payload}
        return (payload,), {}

    def translate(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the options of ``Queue`` with the parameter's name replaced, which the payload does not have."""
        translated = dict(options)
        if self._parameter is None:
            return translated
        for option in ("limit_by", "fair_by"):
            if options.get(option) == self._parameter:
                translated[option] = _whole_payload
        paths = options.get("search_by")
        if isinstance(paths, str | list | tuple):
            translated["search_by"] = [self._path(path) for path in ([paths] if isinstance(paths, str) else paths)]
        return translated

    def _path(self, path: Any) -> Any:
        if not isinstance(path, str):
            return path  # ``Queue`` refuses it.
        return "." if path == self._parameter else path.removeprefix(f"{self._parameter}.")


def _whole_payload(payload: Any) -> Any:
    return payload


FlowArguments = NamedArguments | SingleArgument
