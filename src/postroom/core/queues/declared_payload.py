"""Reads the type of a queue's payloads at its declaration if that is possible, and otherwise when it is needed."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from postroom.base.system.annotations import UnreadableAnnotations, awaits_lazy_import
from postroom.base.wire.codec import Codec


class DeclaredPayload:
    """The codec that ``read`` makes from annotations, and the checks that wait for it.

    The annotations may name a class further down in their module. Those of ``function`` may also name a lazy import,
    which a declaration must not run, because it may break a cycle. Raises DeclarationError for any other mistake.
    """

    def __init__(self, read: Callable[[], Codec[Any]], function: Any = None) -> None:
        self._read = read
        self._codec: Codec[Any] | None = None
        self._checks: list[Callable[[Any], None]] = []
        if not awaits_lazy_import(function):
            with suppress(UnreadableAnnotations):
                self._codec = read()

    @property
    def is_read(self) -> bool:
        return self._codec is not None

    def codec(self) -> Codec[Any]:
        """Returns the codec. Raises DeclarationError each time if the annotations or a check fail."""
        if self._codec is None:
            codec = self._read()
            for check in self._checks:
                check(codec.type)
            self._codec = codec
        return self._codec

    def check(self, check: Callable[[Any], None]) -> None:
        """Calls ``check`` with the type as soon as that is read. It may raise DeclarationError."""
        if self._codec is None:
            self._checks.append(check)
        else:
            check(self._codec.type)
