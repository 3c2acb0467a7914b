"""Reads the checkpoints and events of flows that earlier releases have begun."""

from collections.abc import Callable
from functools import lru_cache
from types import CodeType
from typing import Any, Final

import msgspec

from postroom.base.system.annotations import type_hint
from postroom.base.wire import headers as h
from postroom.base.wire.call_details import SHAPES
from postroom.base.wire.message import Message
from postroom.base.wire.step_key import StepKey
from postroom.base.wire.values import ANY, apply_shape, is_vague
from postroom.extend import SweepAction, broker
from postroom.extensions.calls.arguments import fields_in
from postroom.extensions.results.retries import retry_while_unavailable

from .bytecode import loaded_constants
from .fingerprint import Revealed, StepSource, digest_with
from .former_secrets import choices_to_reveal
from .functions import identity_of
from .identity import Identity

TIMER_MARGIN: Final = 86400
"""Seconds for which a finished flow is kept after its last deadline. A timer of release 0.2 looks like the event
that starts a flow, so a late one would start a deleted flow again."""


def has_function(source: StepSource, identity: Identity) -> bool:
    """Returns whether the checkpoint ``source`` may belong to the function ``identity``. If the checkpoint has no
    path, or the function has no module, they cannot be compared, and count as a match."""
    return source.path in ("", identity.location) or not identity.has_module


def lambda_identities(function: Callable[..., Any]) -> list[str]:
    """Returns the identities that releases up to 0.10 gave a lambda on Python 3.14 and 3.15. They depend on where the
    compiler keeps its constants."""
    return [identity_of(function, _constants_on_3_14), identity_of(function, _constants_on_3_15)]


def _constants_on_3_14(code: CodeType) -> list[object]:
    return [*code.co_consts, *loaded_constants(code)]


def _constants_on_3_15(code: CodeType) -> list[object]:
    return [*code.co_consts, *loaded_constants(code, ("LOAD_SMALL_INT",))]


def has_arguments(source: StepSource, old_arguments: Any, arguments: Any) -> bool:
    """Returns whether the checkpoint ``source`` was recorded for ``arguments``. Release 0.2 hashed them in the form
    ``old_arguments``. Secrets are also tried as plain values, which they may have been then."""
    if source.digest == _digest_of(old_arguments, {}):
        return True
    return any(source.digest == _digest_of(old_arguments, revealed) for revealed in choices_to_reveal(arguments))


def _digest_of(arguments: Any, revealed: Revealed) -> str:
    def stand_in(value: Any) -> Any:
        return value.get_secret_value() if id(value) in revealed else type(value).__qualname__

    return digest_with(msgspec.json.Encoder(enc_hook=stand_in, order="deterministic").encode, arguments)


def dead_children(queue: str, step: StepKey) -> dict[str, str]:
    """Returns the random ids that release 0.2 has given to the dead child flows of a step, by their header
    ``STEP``."""
    ids_by_header: dict[str, str] = {}

    def collect_id(letter: Message) -> SweepAction:
        header = h.text(letter.headers, h.STEP)
        if header.endswith(f" {step.step} {step.queue} {step.flow}"):
            ids_by_header[header] = letter.id
        return SweepAction.KEEP

    retry_while_unavailable(lambda: broker().sweep_dead(queue, collect_id))
    return ids_by_header


def with_shapes_restored(job: Callable[..., Any], payload: Any, body: bytes) -> Any:
    """Returns the arguments of a flow's call to a job with their types, which release 0.10 has stored only as shapes
    in the body. An argument stays as it is if a deploy has since annotated or upgraded it."""
    fields = fields_in(body) or {}
    if SHAPES not in fields:
        return payload
    arguments = dict(payload)
    for name, shape in msgspec.json.decode(fields[SHAPES]).items():
        if name in arguments and _is_vague(job, name) and arguments[name] == ANY.decode(bytes(fields[name]), ""):
            arguments[name] = apply_shape(arguments[name], shape)
    return arguments


@lru_cache(1000)
def _is_vague(function: Callable[..., Any], name: str) -> bool:
    return is_vague(type_hint(function, name))
