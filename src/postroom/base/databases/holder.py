"""Lets a process hold rows of the outbox, which relays skip as long as it records heartbeats."""

import secrets
from collections.abc import Callable, Collection
from typing import Final

from postroom.base.system.threads import new_lock, sleep, start
from postroom.base.system.windows import register_at_fork

from .tables import HEARTBEAT_TIMEOUT

HEARTBEAT_INTERVAL: Final = HEARTBEAT_TIMEOUT / 6


class Holder:
    """Calls ``beat`` with the name of the heartbeat on a thread, which runs only while ``held`` is not empty."""

    def __init__(self, held: Collection[object], beat: Callable[[str], None]) -> None:
        self._held = held
        self._beat = beat
        self._reset()
        register_at_fork(after_in_child=self._reset)

    def new_token(self) -> str:
        """Returns the ``holder`` for the rows of one operation."""
        return f"{self._name} {secrets.token_hex(8)}"

    def keep_alive(self) -> None:
        if not self._beating.locked():
            start(self._beat_while_held, "postroom-held-jobs")

    def _beat_while_held(self) -> None:
        while self._held and self._beating.acquire(blocking=False):
            try:
                sleep(HEARTBEAT_INTERVAL)
                self._beat(self._name)
            finally:
                self._beating.release()

    def _reset(self) -> None:
        self._name = secrets.token_hex(8)
        self._beating = new_lock()
