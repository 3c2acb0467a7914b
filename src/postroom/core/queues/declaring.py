"""Records the source line of a declaration, and reports invalid declarations."""

import inspect
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final, cast

from msgspec import Struct

from postroom.base.system.annotations import signature
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError
lazy from postroom.base.text.guesses import caveat, equivalent_option, option_hint, spelling_of_option

from .option_table import OPTIONS, Api

_DECLARING_MODULES: Final = (
    "postroom.core.queues.",
    "postroom.extensions.flow",
    "postroom.extensions.calls.",
    "postroom.extensions.jobs.",
    "postroom.extensions.schedules",
    "postroom.zulip",
)


class SourceLine(Struct, frozen=True, eq=False):
    """A source line of the application. ``module`` is None if the code was not run by an import."""

    file: str
    line: int
    module: ModuleType | None

    def __str__(self) -> str:
        return f"{self.file}:{self.line}"

    def conflicts_with(self, later: SourceLine) -> bool:
        """Returns whether a ``later`` declaration of the same name conflicts with the one at this line. It does not
        if this line's import has failed, or if the same line runs again because its module is imported a second
        time."""
        if self.module is None:
            return True
        if sys.modules.get(self.module.__name__) is not self.module:
            return False
        same_line = self.line == later.line and os.path.realpath(self.file) == os.path.realpath(later.file)
        return later.module is self.module or not same_line


_line_of_function: ContextVar[SourceLine | None] = ContextVar("postroom_line_of_function", default=None)


@contextmanager
def declaring_function(function: Any) -> Iterator[None]:
    """Within the block, ``here`` is the running line of the function's own module, if there is one. A project's
    decorator would otherwise give all its jobs the same line."""
    namespace = getattr(inspect.unwrap(function), "__globals__", None)
    line = None
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_globals is namespace:
            line = _line_of(frame)
            if not _has_argument(frame, function):  # Otherwise it is a decorator in the same module.
                break
        frame = frame.f_back
    token = _line_of_function.set(line)
    try:
        yield
    finally:
        _line_of_function.reset(token)


def _has_argument(frame: FrameType, function: Any) -> bool:
    """Returns whether the frame was called with this function, or with another wrapper of the same one."""
    code = frame.f_code
    arguments = [frame.f_locals.get(name) for name in code.co_varnames[: code.co_argcount]]
    unwrapped = inspect.unwrap(function)
    return any(type(argument) is FunctionType and inspect.unwrap(argument) is unwrapped for argument in arguments)


def here() -> SourceLine:
    """Returns the application's line that is making the current declaration, and tells the configuration in which
    module that is."""
    line = _line_of_function.get() or calling_line()
    current().configuration.note_declaration(line.module)
    return line


def calling_line() -> SourceLine:
    """Returns the application's line that has called Postroom, which may be inside a project's own decorator."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(_DECLARING_MODULES):
        frame = frame.f_back
    return _line_of(frame)


def _line_of(frame: FrameType) -> SourceLine:
    module = sys.modules.get(frame.f_globals.get("__name__", ""))
    imported = module is not None and module.__dict__ is frame.f_globals
    return SourceLine(frame.f_code.co_filename, frame.f_lineno, module if imported else None)


_options: dict[str, frozenset[str]] = {}
"""The options of each declaring function, such as ``Queue`` and ``assign_queue``, by its name."""


def declares[F: Callable[..., Any]](what: Api) -> Callable[[F], F]:
    """Returns a decorator for the declaring function of the API ``what``. If that function is given an
    option of another declaring function or another task queue, the DeclarationError says what to write instead."""

    def decorate(declare: F) -> F:
        own_options = frozenset(signature(declare).parameters)
        _options[what] = own_options

        @wraps(declare, updated=())
        def declaring(*arguments: Any, **options: Any) -> Any:
            for option in options.keys() - own_options:
                if hint := _hint(what, option, options[option]):
                    del options[option]
                    refuse_declaration(DeclarationError(f"{what} has no option {option}{hint}"))
            return declare(*arguments, **options)

        return cast(F, declaring)

    return decorate


def _hint(api: Api, option: str, value: object) -> str | None:
    """Returns advice to append to the error for an option that the declaring function ``api`` lacks, or None if
    nothing is known about the option."""
    definition = OPTIONS.get(option)
    if definition is not None and api in definition.refusals:
        return f": {definition.refusals[api]}"
    postroom_option = equivalent_option(option) or option
    own_options = _options[api]
    if postroom_option == "name" and "queue" in own_options:
        return f": give the name first, as in @{api}({value!r:.80})"
    other_api = next(
        (other_api for other_api, api_options in _options.items() if postroom_option in api_options), None
    )
    if (
        other_api is None
        or postroom_option in own_options
        or (postroom_option == "queue" and option != postroom_option)
    ):
        return option_hint(option, own_options) if spelling_of_option(option) else None
    argument = f"{postroom_option}={value!r:.80}" if postroom_option == option else f"{postroom_option}=…"
    or_job = f", or to @job(queue=…, {argument})" if api == "Queue" else ""
    reason = "" if definition is None else f", because {definition.refusal(api)}"
    return f": that belongs to {other_api}(…, {argument}){or_job}{reason}{caveat(option)}"


def refuse_declaration(error: DeclarationError) -> None:
    """Raises the error, or stores it with the application's line if this process collects wrong declarations."""
    errors = current().registry.errors
    if errors is None:
        raise error
    errors.append((error, here()))
