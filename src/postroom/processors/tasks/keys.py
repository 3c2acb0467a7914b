"""Reads a key, such as that of ``order_by``, or the ``cost`` from the arguments of a task's call."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from inspect import Parameter, Signature
from typing import Any, Final

from postroom.django.toolkit import did_you_mean, signature
from postroom.errors import DeclarationError, WrongPayload

from .calls import TaskCall

KEY_OPTIONS: Final = ("order_by", "limit_by", "fair_by", "cost")

Key = str | Sequence[str] | Callable[[dict[str, Any]], object]
"""The name of a parameter, several such names, or a function of the arguments by name."""


@dataclass
class ArgumentKey:
    """A task's key as a function of the payload. Two are equal if they are made of the same ``key``."""

    task: Any
    key: Key

    def __post_init__(self) -> None:
        self._signature = _signature_without_context(self.task)
        # Queues show a key function by this attribute.
        self.__qualname__ = ",".join(self._names) or getattr(self.key, "__qualname__", type(self.key).__name__)

    def check(self, option: str) -> None:
        """Raises DeclarationError if the key names a parameter that the task cannot have."""
        parameters = self._signature.parameters
        if any(parameter.kind is Parameter.VAR_KEYWORD for parameter in parameters.values()):
            return
        for name in self._names:
            if name not in parameters:
                raise DeclarationError(
                    f"task {self.task.module_path}: {option} names {name!r}, which is not one of its parameters"
                    f"{did_you_mean(name, list(parameters))}"
                )

    def __call__(self, call: TaskCall) -> object:
        """Returns the key of a call. Raises WrongPayload."""
        arguments = self._arguments_by_name(call)
        if callable(self.key):
            return self.key(arguments)
        for name in self._names:
            if name not in arguments:
                raise WrongPayload(f"the task {call.task!r} has the key {name!r}; pass an argument of that name")
        values = tuple(arguments[name] for name in self._names)
        return values[0] if len(values) == 1 else values

    @property
    def _names(self) -> Sequence[str]:
        if callable(self.key):
            return ()
        return [self.key] if isinstance(self.key, str) else self.key

    def _arguments_by_name(self, call: TaskCall) -> dict[str, Any]:
        try:
            bound = self._signature.bind(*call.args, **call.kwargs)
        except TypeError as error:
            raise WrongPayload(f"the task {call.task!r} does not take these arguments: {error}") from None
        bound.apply_defaults()
        arguments = dict(bound.arguments)
        for name, parameter in self._signature.parameters.items():
            if parameter.kind is Parameter.VAR_KEYWORD:
                arguments.update(arguments.pop(name))
        return arguments


def _signature_without_context(task: Any) -> Signature:
    declared = signature(task.func)
    if task.takes_context:
        return declared.replace(parameters=list(declared.parameters.values())[1:])
    return declared
