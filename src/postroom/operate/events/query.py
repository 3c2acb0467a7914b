"""The query and the result of a search."""

from collections import Counter
from collections.abc import Callable

from msgspec import Struct, field

from .hits import SearchHit
from .state_filter import SEARCH_STATES


class SearchQuery(Struct, frozen=True):
    """What to find. An empty field allows everything.

    ``text`` is an id or its beginning, or a value as ``matching.Value`` finds it with ``words``. ``event`` is a whole
    id, and ``parent`` that of the publishing event. ``name`` may contain ``*``. ``outcome`` and ``release`` select
    among finished attempts, and ``before`` is the ``cursor`` of their previous page. In a queue that is not
    ``readable``, the text is only compared with ids and names, so that a search reveals nothing about its payloads.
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
    any_prefix: bool = False
    """Whether a text of any length counts as the beginning of an id."""


class SearchResult(Struct):
    """``hits`` has the first hits of each state, and ``counts`` how many were found. ``more`` has the states with
    more hits than were counted. ``gaps`` has a sentence for each part that was not searched: while there is one, the
    absence of a hit proves nothing. ``timed_out``: more time would close a gap."""

    hits: list[SearchHit] = []
    counts: Counter[str] = field(default_factory=Counter)
    more: set[str] = set()
    gaps: list[str] = []
    timed_out: bool = False
    cursor: str = ""
