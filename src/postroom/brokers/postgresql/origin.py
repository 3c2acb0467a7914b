"""The unfinished work in the broker's schema. See ``base.databases.origin``."""

from typing import Final

from postroom.base.databases.origin import Store, Work, work_in_results

from .liveness import LIVE

STORE: Final = Store(
    vendor="postgresql",
    results="postroom.results",
    work=(
        Work("waiting jobs", "postroom.events"),
        Work("delayed jobs", "postroom.delayed"),
        *work_in_results("postgresql", "postroom.results"),
    ),
    in_use=LIVE,
    # The next epoch then discards the sessions, claims and positions, as it does after a crash.
    reset=("DELETE FROM postroom.lines", "DELETE FROM postroom.epoch"),
)
