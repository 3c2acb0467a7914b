"""A call of a step in a replay, and whether a stored checkpoint describes the same call."""

from collections.abc import Callable, Sequence
from copy import copy
from enum import Enum, auto
from functools import lru_cache
from typing import Any, Final

import msgspec

from postroom.base.wire.repetition import (
    MAX_REPEATED_BYTES,
    TOO_REPETITIVE,
    is_surely_small,
    is_too_repetitive,
    repeated_bytes,
)
from postroom.errors import WrongPayload

from . import old_data
from .captures import NOTHING
from .fingerprint import (
    OPAQUE,
    Details,
    StepSource,
    call_digest_of,
    field_hashes,
    revealed_field_hashes,
    same_fields,
    source_in,
)
from .former_json import forms_with_json
from .former_secrets import choices_to_reveal
from .functions import exists, identity_of, names_in
from .identity import NAMED, parse_identity
from .renamed_jobs import bare_name, former_locations, jobs_among
lazy from .lost_result import refuse_within

MAX_SHARED_BYTES: Final = 2**30
"""How much the items of a parallel step may repeat in all. They often share an argument, as with ``partial``."""

_is_findable: Final = lru_cache(1000)(exists)
_IN_PLACE: Final = Details()


class CheckpointMatch(Enum):
    """How a checkpoint relates to a call."""

    SAME = auto()
    MOVED = auto()
    """It is the same call of a function that has moved to another module."""
    OTHER_ARGUMENTS = auto()
    OTHER_CAPTURES = auto()
    UNCLEAR = auto()
    """It may be the same work, so the call must not run."""
    UNRELATED = auto()


class StepCall:
    """A call of a step. ``base`` begins the name of its checkpoint, and ``name`` is that of ``Run.options``.
    ``parallel`` is the identity of a step whose items are events. Otherwise ``functions`` has the one that is called.
    ``old_arguments`` returns what release 0.2 has hashed for the call."""

    def __init__(
        self,
        base: str,
        name: str | None,
        functions: Sequence[Callable[..., Any]],
        arguments: Any,
        old_arguments: Callable[[], Any],
        parallel: str = "",
    ) -> None:
        self.base = name or base
        self.function = "" if parallel else identity_of(functions[0])
        self.identity = (parallel or self.function) if name is None else NAMED + name
        self.location = parse_identity(self.identity).location
        if _are_items_too_repetitive(arguments) if parallel else is_too_repetitive(arguments):
            raise WrongPayload(f"an argument of the step {self.base!r} {TOO_REPETITIVE}")
        self.digest = call_digest_of(arguments)
        self.jobs = jobs_among(functions)
        self._is_all = parallel == "all"
        self._functions = functions
        self._former_fields: list[dict[str, str]] | None = None
        self._fields: dict[str, str] | None = None
        self._arguments = arguments
        self._old_arguments = old_arguments
        self.captured = NOTHING
        """What its function has captured, once the ``History`` has looked."""

    @property
    def target(self) -> Callable[..., Any]:
        """The function of a step that runs in the flow's own event."""
        return self._functions[0]

    @property
    def may_capture(self) -> bool:
        """Whether its function is a lambda, an inner function, a bound method or an object."""
        function = parse_identity(self.function)
        return function.has_hash or function.is_local

    @property
    def fields(self) -> dict[str, str]:
        if self._fields is None:
            self._fields = field_hashes(self._arguments, self.digest)
        return self._fields

    @property
    def names(self) -> list[str]:
        """The bare names of the functions that the step calls."""
        return sorted({name for function in self._functions for name in names_in(function)})

    @property
    def is_opaque(self) -> bool:
        """Whether different work can have this description, because an object or a closure is involved."""
        return self.may_capture or OPAQUE in self.fields

    def refuse_lost_results(self) -> None:
        """Raises DeclarationError if an argument is a lost result, which would fail the step after it has begun."""
        if OPAQUE in self.fields:
            refuse_within(self._arguments)

    def source(self, parallel: Details = _IN_PLACE) -> StepSource:
        """Returns the description of the call for its checkpoint. ``parallel`` has the details of a step's items.
        Call it before the step runs, which may change its arguments."""
        identity = parse_identity(self.identity)
        findable = identity.has_module and _is_findable(self.location)
        jobs = {name: location for name, location in self.jobs.items() if name != bare_name(location)}
        details = msgspec.structs.replace(
            parallel, fields=self.fields, function=self.function, names=self.names, findable=findable, jobs=jobs
        )
        if self.captured is not NOTHING:
            varying = sorted(self.captured.varying)
            details = msgspec.structs.replace(details, captured=self.captured.hashes, varying=varying)
        path = self.location if findable and not identity.is_local else ""
        return StepSource(path, self.digest, self.identity, "", msgspec.json.encode(details).decode())

    def compare(self, text: str) -> CheckpointMatch:
        """Compares the call with the source of a checkpoint whose name begins with its ``base``, or which
        ``is_renamed_since``."""
        source = source_in(text)
        likeness = self._compare(source)
        if likeness is not CheckpointMatch.SAME and (former := self._former_locations(text)):
            return self._with_former_locations(former)._compare(source)
        return likeness

    def is_renamed_since(self, text: str) -> bool:
        """Returns whether a checkpoint has called one of this call's jobs when its function had another name."""
        return bool(self._former_locations(text))

    def _former_locations(self, text: str) -> dict[str, str]:
        if not any(name in text for name in self.jobs):  # This spares most checkpoints the parsing.
            return {}
        source = source_in(text)
        return former_locations(self.jobs, source, source.read_details())

    def _with_former_locations(self, former: dict[str, str]) -> StepCall:
        """Returns the call as it was when its jobs were at their ``former`` locations."""
        call = copy(self)
        if self._is_all:
            call._arguments = [(former.get(location, location), *rest) for location, *rest in self._arguments]
            call.digest = call_digest_of(call._arguments)
            call._fields = None
            call._former_fields = None
        else:
            call.location = former.get(self.location, self.location)
            call.identity = call.location + self.identity.removeprefix(self.location)
        return call

    def _compare(self, source: StepSource) -> CheckpointMatch:
        if self._has_function_of(source):
            return CheckpointMatch.SAME if self._has_arguments_of(source) else CheckpointMatch.OTHER_ARGUMENTS
        stored = parse_identity(source.identity or source.path)
        if stored.is_named:
            return CheckpointMatch.SAME if self._has_arguments_of(source) else CheckpointMatch.UNCLEAR
        if stored.location == self.location or (source.identity and not source.read_details().findable):
            return CheckpointMatch.UNCLEAR
        current = parse_identity(self.location if source.identity is None else self.identity)
        if stored.name == current.name and not exists(stored.location):
            return CheckpointMatch.MOVED if self._has_arguments_of(source) else CheckpointMatch.OTHER_ARGUMENTS
        return CheckpointMatch.UNRELATED

    def compare_other_form(self, text: str) -> CheckpointMatch:
        """Compares the call with a checkpoint that has another name, but calls a function of one of its ``names``."""
        source = source_in(text)
        function = source.path if source.identity is None else source.read_details().function
        if not function or not self.function:
            return CheckpointMatch.UNCLEAR
        if parse_identity(function).is_lambda != parse_identity(self.function).is_lambda:
            return CheckpointMatch.UNCLEAR
        if function != self.function or not self._has_arguments_of(source):
            return CheckpointMatch.UNRELATED
        return CheckpointMatch.UNCLEAR if self.is_opaque else CheckpointMatch.SAME

    def _has_function_of(self, source: StepSource) -> bool:
        identity = parse_identity(self.identity)
        if identity.is_named:
            return True
        if source.identity is None:
            return old_data.has_function(source, identity)
        if source.identity == self.identity:
            return True
        return identity.is_lambda and source.identity in old_data.lambda_identities(self._functions[0])

    def _has_arguments_of(self, source: StepSource) -> bool:
        if source.identity is None:
            return old_data.has_arguments(source, self._old_arguments(), self._arguments)
        if self.digest and self.digest == source.digest:
            return True
        stored = source.read_details().fields
        if same_fields(stored, self.fields):
            return True
        if self._former_fields is None:
            choices = choices_to_reveal(self._arguments)
            self._former_fields = [revealed_field_hashes(self._arguments, revealed) for revealed in choices]
            self._former_fields += [field_hashes(form, "") for form in forms_with_json(self._arguments)]
        return any(same_fields(stored, fields) for fields in self._former_fields)


def _are_items_too_repetitive(items: list[Any]) -> bool:
    if is_surely_small(items):
        return False
    repeated = repeated_bytes(items)
    return repeated > MAX_REPEATED_BYTES and (repeated > MAX_SHARED_BYTES or any(map(is_too_repetitive, items)))
