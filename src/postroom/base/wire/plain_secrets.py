"""Refuses secrets for the tasks of Django and Celery. These libraries serialize a call whatever its function's
annotations say, so nothing would encrypt it."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

from postroom.base.system.annotations import signature, type_hint
from postroom.errors import WrongPayload

from .codec import BadBody, Codec
from .pydantic_types import arguments_type
from .secret import mentions_secret, secrets_in


def refuse_secrets(task_name: str, function: Callable[..., Any], arguments: Mapping[str, Any]) -> None:
    """Raises WrongPayload if the function's annotations make an argument, or a part of one, a secret."""
    for name, codec in secret_parameters(function).items():
        with suppress(BadBody, TypeError):
            if name in arguments and list(secrets_in(codec.convert({name: arguments[name]}))):
                raise WrongPayload(
                    f"the argument {name} of the task {task_name} has a secret, which would be stored unencrypted: "
                    "declare the function with @job, or pass an id by which it can look the secret up"
                )


@lru_cache(1000)
def secret_parameters(function: Callable[..., Any]) -> dict[str, Codec[Any]]:
    """Returns a codec for each parameter whose annotation mentions a secret."""
    codecs = {}
    for name in signature(function).parameters:
        with suppress(Exception):  # Its library never evaluates an annotation, so that may raise anything.
            annotation = type_hint(function, name)
            if mentions_secret(annotation):
                codecs[name] = Codec[Any](arguments_type(name, {name: annotation}))
    return codecs
