"""Keeps an event from being lost between the commits of two transactions that it depends on.

The first commit stores a copy as held rows of the outbox, which relays skip while this process lives. They are
deleted when the event is stored or discarded. After a crash, a relay publishes them instead.
"""

from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final

from msgspec import json, structs

from postroom.base.databases.holder import Holder
from postroom.base.databases.tables import OUTBOX
from postroom.base.system.windows import register_at_fork
from postroom.errors import OutboxError
from postroom.extend import OutboxDatabase, Transaction

from .binding import Binding
from .outbox import NAME

_stored: Final[dict[str, Binding]] = {}
"""The database of each copy, by its ``holder``."""
_settled: Final[set[str]] = set()


def store(transaction: Transaction, binding: Binding, write: Callable[[Transaction], object]) -> str:
    """Calls ``write`` so that it stores a copy, and returns the copy's ``holder``."""
    holder = _holder.new_token()
    write(structs.replace(transaction, broker=lambda: None, written=[], is_default_database=False, holder=holder))
    _stored[holder] = binding
    _holder.keep_alive()
    return holder


def settle(holder: str) -> None:
    """Marks a copy for ``delete_settled``."""
    _settled.add(holder)


def any_settled() -> bool:
    return bool(_settled)


def delete_settled() -> None:
    """Deletes the copies that are no longer needed. If the database refuses, a thread tries again."""
    settled = {holder: binding for holder, binding in _stored.copy().items() if holder in _settled}
    for binding in set(settled.values()):
        with suppress(OutboxError), closing(_open(binding)) as outbox:
            # Most rows are relayed within moments, so the table is short.
            rows = outbox.do(f"SELECT id, meta FROM {OUTBOX}")  # noqa: S608
            outbox.delete([number for number, meta in rows if json.decode(meta).get("holder") in settled])
            for holder in [holder for holder in settled if settled[holder] is binding]:
                _stored.pop(holder, None)
                _settled.discard(holder)


def _open(binding: Binding) -> OutboxDatabase:
    return OutboxDatabase.open(NAME, binding.outbox_engine.raw_connection)


def _beat(name: str) -> None:
    """Tells the relays that this process lives."""
    delete_settled()
    for binding in set(_stored.copy().values()):
        with suppress(OutboxError), closing(_open(binding)) as outbox:  # The next one may succeed.
            outbox.beat(name)


_holder: Final = Holder(_stored, _beat)
register_at_fork(after_in_child=_stored.clear)
register_at_fork(after_in_child=_settled.clear)
