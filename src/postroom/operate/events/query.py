"""The query and the result of a search."""

import math
from collections import Counter
from collections.abc import Callable

from msgspec import Struct, field

from .hits import SearchHit
from .state_filter import SEARCH_STATES
from .time_range import ALL_TIME, TimeRange


class SearchQuery(Struct, frozen=True):
    """What to search for. An empty field allows everything.

    Attributes:
        text: An id or its beginning, a whole word, or ``FIELD=VALUE``.
        states: Some of ``STATE_CHOICES``.
        name: The name of the events, which may contain ``*``.
        error: A text in the last error, or in the reason of a dead letter.
        payload: A text in the payload. An email address must be a whole value.
        outcome: The outcome of finished attempts, as it is stored or displayed.
        event: A whole id.
        parent: The id of the event whose handler has published the events.
        release: The release of finished attempts.
        before: The ``cursor`` of the previous page of attempts.
        readable: Says whether the user may see a queue's payloads. If not, the text is only compared with ids and
            names, so that the search reveals nothing about them.
        shows_recipients: Says whether the user may see a mail queue's recipients and the server's replies.
    """

    text: str = ""
    queue: str = ""
    states: tuple[str, ...] = SEARCH_STATES
    name: str = ""
    outcome: str = ""
    event: str = ""
    parent: str = ""
    release: str = ""
    before: str = ""
    readable: Callable[[str], bool] = lambda queue: True
    shows_recipients: Callable[[str], bool] = lambda queue: False
    slowest: bool = False
    """Whether it lists only finished attempts, the longest first."""
    any_prefix: bool = False
    """Whether a text of any length counts as the beginning of an id."""
    time_range: TimeRange = ALL_TIME
    strict_deadline: bool = False
    """Whether even small queues are skipped when the time is over."""
    queues: tuple[str, ...] = ()
    """Exactly the queues to search, instead of ``queue``. RabbitMQ finds some only by their names."""
    tells_running: bool = True
    """Whether workers are asked which of their events have started. Otherwise all of them count as running."""
    error: str = ""
    payload: str = ""
    whole_payload: bool = False
    """Whether ``payload`` must be a whole value, whatever it is."""
    error_group: str = ""
    """The ``error_group_id`` of dead letters."""
    died_by: float = math.inf
    """Dead letters that died after this time are left out. One whose time is unknown is included."""

    @property
    def is_filtered(self) -> bool:
        """Whether it selects only some events of its queues and states, by their contents or their time."""
        texts = self.text, self.name, self.event, self.parent, self.error, self.payload, self.error_group
        return any(texts) or self.time_range.is_bounded or self.died_by < math.inf

    @property
    def reads_contents(self) -> bool:
        """Whether it selects by an error or a payload, and therefore finds only events that are ``readable``."""
        return bool(self.error or self.payload)

    def finds_by_field(self, queue: str) -> bool:
        """Returns whether the user may search by the values that the history has kept of a queue's jobs."""
        return self.readable(queue) or self.shows_recipients(queue)


class SearchResult(Struct):
    """What a search has found, and what it could not search.

    Attributes:
        hits: The first hits of each state.
        counts: How many hits were found in each state.
        more: The states that have more hits than were counted.
        gaps: A sentence for each part that was not searched. While there is one, a missing hit proves nothing.
        timed_out: Whether more time would close a gap.
        cursor: Where the next page of attempts begins.
        routine_gaps: Those of the ``gaps`` that nearly every search of this kind has.
        permission_gap: The one of the ``gaps`` that names the queues which the user may not search, if there are any.
    """

    hits: list[SearchHit] = []
    counts: Counter[str] = field(default_factory=Counter)
    more: set[str] = set()
    gaps: list[str] = []
    timed_out: bool = False
    cursor: str = ""
    routine_gaps: set[str] = set()
    permission_gap: str = ""

    @property
    def unusual_gaps(self) -> list[str]:
        return [gap for gap in self.gaps if gap not in self.routine_gaps]
