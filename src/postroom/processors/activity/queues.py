"""The queue to which page views are published, and its payload."""

from dataclasses import dataclass

from postroom import Queue


@dataclass
class Views:
    """The views of one page by one user with one type of client, within a minute."""

    user: str  # the user's id; empty if nobody was signed in
    page: str
    client: str
    count: int
    last: float  # seconds since the epoch


user_activity = Queue("user_activity", list[Views])
