"""Decides who is to blame for a refusal that names neither the recipient nor the message.

Such a refusal may be a limit of the account, in words that no rule knows. Only the mailer's other mail can tell."""

import math
import threading
from collections import OrderedDict, deque
from enum import Enum, auto
from typing import Final

MAX_STREAK: Final = 5
"""If so many different mails are refused and none is accepted between them, the account is at fault."""
WITNESSES: Final = 3
"""So many mails in a row must be accepted after a refusal to single out the refused one."""
CONFIRMATIONS: Final = 4
"""How often a mail that is singled out must be refused again. A limit may have ended just after its refusal."""
LONGEST_LIMIT: Final = 25 * 3600.0
"""The seconds that outlast a provider's daily limit."""
MAX_DOUBTS: Final = 100_000


class Verdict(Enum):
    """What the evidence says about a refused mail."""

    UNDECIDED = auto()
    SINGLED_OUT = auto()
    """Other mail has gone through since. This one should be tried again soon."""
    REFUSED = auto()
    """Other mail goes through, and this one does not."""
    ACCOUNT = auto()
    """Mail after mail is refused."""


class Evidence:
    """The refusals and successes of one mailer in this process. Any thread may use it. Times are monotonic."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._doubts: OrderedDict[str, int] = OrderedDict()  # the confirmations of each refused mail
        self._streak = 0  # the mails that were first refused since the last success
        self._witnesses: deque[float] = deque(maxlen=WITNESSES)  # when the latest accepted mails began
        self._first_refusal_at = -math.inf  # the latest first failure of a refused mail, in any worker
        self._recovered_at = -math.inf

    def has_limit(self, now: float) -> bool:
        """Returns whether a refused mail has lately been accepted after all, so that refusals prove nothing."""
        return now - self._recovered_at < LONGEST_LIMIT

    def has_streak(self) -> bool:
        """Returns whether mail after mail has been refused since the last success."""
        return self._streak >= MAX_STREAK

    def record_success(self, event_id: str, began_at: float, waited: float) -> None:
        """Records that the provider has accepted a mail whose transmission began at ``began_at``."""
        with self._lock:
            if self._doubts.pop(event_id, None) is not None:
                self._recovered_at = began_at
            if began_at < self._first_refusal_at:  # It may have been the last one within a limit.
                return
            self._streak = 0
            if waited:  # It may have been refused by a limit, in another worker.
                self._witnesses.clear()
            else:
                self._witnesses.append(began_at)

    def record_refusal(self, event_id: str, now: float, waited: float) -> Verdict:
        """Records the refusal of a mail that first failed ``waited`` seconds ago, and returns what is known."""
        with self._lock:
            if event_id not in self._doubts:
                self._add_doubt(event_id, now - waited)
            if self.has_streak():
                return Verdict.ACCOUNT
            witnesses = sum(began_at > self._first_refusal_at for began_at in self._witnesses)
            if witnesses < WITNESSES or self.has_limit(now):
                return Verdict.UNDECIDED
            self._doubts[event_id] += 1
            if self._doubts[event_id] < CONFIRMATIONS:
                return Verdict.SINGLED_OUT
            del self._doubts[event_id]
            return Verdict.REFUSED

    def _add_doubt(self, event_id: str, first_failed_at: float) -> None:
        if len(self._doubts) >= MAX_DOUBTS:
            self._doubts.popitem(last=False)
        self._doubts[event_id] = 0
        self._streak += 1
        self._first_refusal_at = max(self._first_refusal_at, first_failed_at)
